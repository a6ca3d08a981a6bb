use std::path::Path;

use berth_auth::tls::CertificateIdentity;

use super::policy::Policy;
use super::*;

#[test]
fn roles_include_only_weaker_roles() {
    let included = Role::ALL.map(|granted| {
        Role::ALL.into_iter().filter(|role| Roles::from(granted).allows(*role)).collect::<Roles>().to_string()
    });
    let expected = [
        "lookup",
        "lookup, report",
        "lookup, viewer",
        "lookup, report, viewer, operator",
        "lookup, viewer, topology",
        "lookup, report, viewer, operator, topology, admin",
    ];
    assert_eq!(included, expected);
    assert!(!Role::ALL.into_iter().any(|role| Roles::default().allows(role)));
}

#[test]
fn certificate_gets_the_roles_of_all_matching_entries() {
    let text = r#"
        anonymous = ["lookup"]
        callers = [
            { name = "gw", is = ["cert:CN=gw", "cert:DNS=GW.example"], roles = ["report"] },
            { name = "iot", is = ["cert:spiffe://corp/iot/*"], roles = ["viewer"] },
        ]"#;
    let policy = Policy::new(RoleFile::parse(text, Path::new("access.toml")).unwrap(), &Policy::default());
    let identify = |common_name: &str, dns_name: &str, uri: &str| {
        let optional = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let caller = policy.identify_certificate(&CertificateIdentity {
            common_name: optional(common_name),
            dns_names: optional(dns_name).into_iter().collect(),
            uris: optional(uri).into_iter().collect(),
            ..CertificateIdentity::default()
        });
        format!("{}: {}", caller.name, caller.roles)
    };
    assert_eq!(identify("gw", "", "spiffe://corp/iot/a"), "gw: report, viewer");
    assert_eq!(identify("", "gw.example", ""), "gw/gw.example: report");
    assert_eq!(identify("", "", "spiffe://corp/iot/a"), "iot/spiffe://corp/iot/a: viewer");
    assert_eq!(identify("", "", "spiffe://corp/iot2"), "cert:spiffe://corp/iot2: lookup");
    assert_eq!(identify("", "gw", ""), "cert:DNS=gw: lookup");
    assert_eq!(identify("node", "", ""), "cert:CN=node: lookup");
    assert_eq!(identify("gw\n", "", ""), "cert:CN=gw?: lookup");
    assert_eq!(identify(&"€".repeat(99), "", ""), format!("cert:CN={}: lookup", "€".repeat(40)));
}
