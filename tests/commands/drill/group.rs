//! Drills with `--group`.

use rustix::process::Signal;
use serde_json::json;

use super::site::Site;
use super::{NOTHING, drill_name, names, with_status};

fn group_count(site: &Site) -> u64 {
    site.control(json!({ "command": "status" }))["dps"][0]["enrollmentGroups"].as_u64().unwrap()
}

#[track_caller]
fn assert_nothing_remains(site: &Site) {
    assert_eq!((site.counts(), group_count(site)), (NOTHING, 0));
}

pub fn confirms_move_and_changes_no_other_group(site: &Site) {
    let output = site.drill("--yes --json --group");
    output.assert_exit(0, &["an enrollment group"]);
    let confirmed = with_status(&output, "CONFIRMED");
    let confirmed = names(&confirmed);
    for name in
        ["group-move", "group-page", "lookup", "twin", "disabled-move", "record-deletion", "existing-keys"]
    {
        assert!(confirmed.contains(name), "{name}: {}", output.out);
    }
    assert!(!confirmed.contains("reprovisioning") && !output.out.contains("stopped early"), "{}", output.out);
    assert_nothing_remains(site);

    let requests = site.requests();
    assert!(requests.contains("PUT /enrollmentGroups/") && !requests.contains("PUT /enrollments/"));
    for write in ["PUT /enrollmentGroups/", "DELETE /enrollmentGroups/"] {
        assert!(requests.split(write).skip(1).all(|path| path.starts_with(drill_name(&output))));
    }
}

pub fn reports_member_that_stays(site: &Site) {
    let output = site.drill("--yes --json --group");
    output.assert_exit(1, &[]);
    assert_eq!(names(&with_status(&output, "DIFFERS")), ["group-move"].into(), "{}", output.out);
    assert_nothing_remains(site);
}

pub fn signal_leaves_no_group(site: &Site) {
    let output = site.spawn("--yes --group").until("Step 3 ").signal(Signal::INT).finish();
    output.assert_exit(1, &["interrupted by SIGINT"]);
    assert_nothing_remains(site);
}

pub fn clean_removes_group_without_the_flag(site: &Site) {
    let killed = site.spawn("--yes --group").until("Step 3 ").signal(Signal::KILL).finish();
    assert_eq!(group_count(site), 1);
    site.drill(&format!("--clean {}", drill_name(&killed))).assert_exit(0, &[]);
    assert_nothing_remains(site);
}

pub fn missing_right_is_named(site: &Site) {
    let credential = site.credential(&site.dps, "EnrollmentRead");
    let output = site.drill(&format!("--yes --group --dps-credential {credential}"));
    output.assert_exit(1, &["needs the right EnrollmentRead"]);
    assert_nothing_remains(site);
}
