//! Scenarios outside the model: groups and state files.

use serde_json::{Value, json};

use super::super::{Dps, DpsContext, DpsKey, EnrollmentKind, PageRequest, Time, write_state};
use super::{ASSIGNING_MS, KEY, Step, TestWorld, object};

#[test]
fn group_query_returns_only_its_registrations() {
    let mut actual = TestWorld::new(1);
    let (start, attestation) = (actual.now, json!({ "attestation": { "type": "symmetricKey" } }));
    for group in ["G-1", "g-2"] {
        let mut body = object(attestation.clone());
        body.insert("enrollmentGroupId".to_owned(), json!(group));
        actual
            .world
            .with_dps(0, start, |dps, env| dps.put(EnrollmentKind::Group, group, body, None, env))
            .unwrap();
    }
    let register = |actual: &mut TestWorld, id: &str, group: &str| {
        let attested = super::super::register::AttestedDevice::new(Some(group), KEY);
        actual.world.register(0, id, attested, None, "2021-10-01", actual.now).unwrap();
        actual.step(&Step::Advance { ms: ASSIGNING_MS });
    };
    let rows = |actual: &mut TestWorld, group: &str| {
        let (now, page) = (actual.now, PageRequest::default());
        let rows = |dps: &mut Dps, env: &DpsContext<'_>| {
            dps.query_registrations(group, "", &page, env).unwrap().rows
        };
        let rows = actual.world.with_dps(0, now, rows);
        let mut ids: Vec<_> =
            rows.iter().map(|row| row["registrationId"].as_str().unwrap().to_owned()).collect();
        ids.sort();
        ids
    };
    for (id, group) in [("a", "g-1"), ("b", "G-1"), ("c", "g-2")] {
        register(&mut actual, id, group);
    }
    assert_eq!(rows(&mut actual, "g-1"), ["a", "b"]);
    assert_eq!(rows(&mut actual, "G-2"), ["c"]);
    // Move one registration and delete another. The index must also survive a save and load.
    register(&mut actual, "a", "g-2");
    let now = actual.now;
    actual.world.with_dps(0, now, |dps, env| dps.delete_registration("b", None, env)).unwrap();
    let expected = (Vec::<String>::new(), vec!["a".to_owned(), "c".to_owned()]);
    assert_eq!((rows(&mut actual, "g-1"), rows(&mut actual, "g-2")), expected);
    assert_eq!(actual.world.dps[0].groups_with_members(), ["g-2"]);
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    write_state(&path, &actual.world.serialize_state().unwrap()).unwrap();
    let mut restored = TestWorld::new(1);
    restored.world.load(&path, now).unwrap();
    assert_eq!((rows(&mut restored, "g-1"), rows(&mut restored, "g-2")), expected);
}

#[test]
fn group_limit_is_per_type_and_last_group_is_tried_first() {
    let mut actual = TestWorld::new(1);
    let now = actual.now;
    let mut put = |id: String, attestation: Value, if_match: Option<&str>| {
        let body = object(json!({ "enrollmentGroupId": id, "attestation": attestation }));
        let put = actual
            .world
            .with_dps(0, now, |dps, env| dps.put(EnrollmentKind::Group, &id, body, if_match, env));
        put.map(drop).map_err(|error| error.status)
    };
    let keys = || json!({ "type": "symmetricKey" });
    let x509 = || json!({ "type": "x509", "x509": { "signingCertificates": {} } });
    for index in 0..100 {
        put(format!("s-{index}"), keys(), None).unwrap();
        put(format!("x-{index}"), x509(), None).unwrap();
    }
    assert_eq!(put("s".into(), keys(), None), Err(403));
    assert_eq!(put("x".into(), x509(), None), Err(403));
    assert_eq!(
        put("s-0".into(), x509(), Some("*")),
        Err(403),
        "changing the type would exceed the X.509 group limit"
    );
    assert_eq!(put("s-0".into(), keys(), Some("*")), Ok(()));

    let last = actual.world.dps[0].symmetric_groups().last().unwrap().0.id.clone();
    let tries = |actual: &TestWorld| {
        let tries = std::cell::Cell::new(0);
        let verify = |keys: [&[u8]; 2]| {
            tries.set(tries.get() + 1);
            let dps = &actual.world.dps[0];
            let (_, key, _) = dps.symmetric_group(&DpsKey::new(&last)).unwrap();
            keys[0] == crate::auth::derive_key(&crate::auth::decode_key(key).unwrap(), "dev").as_slice()
        };
        let attested = actual.world.attest(0, "dev", verify).unwrap();
        (attested, tries.get())
    };
    let (attested, first) = tries(&actual);
    assert_eq!(first, 100);
    actual.world.register(0, "dev", attested, None, "2021-10-01", now).unwrap();
    assert_eq!(tries(&actual).1, 1, "while it is being assigned");
    actual.step(&Step::Advance { ms: ASSIGNING_MS });
    assert_eq!(tries(&actual).1, 1);
}

#[test]
fn poll_quota_resets_on_load() {
    let mut actual = TestWorld::new(1);
    actual.world.throttle.enabled = true;
    let body = json!({ "registrationId": "dev", "attestation": { "type": "symmetricKey" } });
    let start = actual.now;
    actual
        .world
        .with_dps(0, start, |dps, env| dps.put(EnrollmentKind::Individual, "dev", object(body), None, env))
        .unwrap();
    let attested = actual.world.attest(0, "dev", |_| true).unwrap();
    actual.world.register(0, "dev", attested, None, "2021-10-01", start).unwrap();
    let key = DpsKey::new("dev");
    while actual.world.charge_poll_quota(0, &key, start).is_ok() {}
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("state");
    write_state(&path, &actual.world.serialize_state().unwrap()).unwrap();
    let mut restored = TestWorld::new(1);
    restored.world.throttle.enabled = true;
    // The clock may be earlier after a restart.
    let before = Time::from_unix_seconds(1);
    restored.world.load(&path, before).unwrap();
    restored.world.charge_poll_quota(0, &key, before).unwrap();
}
