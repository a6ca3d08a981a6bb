//! Credentials, token issuers and the role file, on one node. Every issuer is a mock on loopback.

use std::fs;

use berth_proto::v1::WhoAmIRequest;
use berth_proto::v1::access_service_client::AccessServiceClient;
use berth_tests::final_check::expect_errors;
use berth_tests::issuer::{MockIssuer, SigningKey, TENANT, entra_claims, now_s, signing_input};
use berth_tests::process::{Cli, Cluster, ClusterOptions, Security, eventually};
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::common::binary;

const APP: &str = "aaaaaaaa-0000-0000-0000-000000000001";

/// A TLS-only node, and one connection without a client certificate.
struct Node {
    cluster: Cluster,
    channel: Channel,
}

impl Node {
    async fn start(role_file: &str) -> Self {
        let options = ClusterOptions {
            security: Security::Tls,
            access: Some(role_file.to_owned()),
            ..Default::default()
        };
        let cluster = Cluster::start(binary(), 1, options);
        cluster.wait_all_ready().await;
        Self { channel: cluster.channel_as(0, Some(&cluster.certs().ca_only())), cluster }
    }

    fn cli(&self, token: &str) -> Cli {
        self.cluster.cli(0).tls(&self.cluster.certs().ca_only()).token(token)
    }

    /// Returns `NAME CREDENTIAL [ROLES]`, or `CODE: MESSAGE`.
    async fn identify(&self, token: &str) -> String {
        let mut request = tonic::Request::new(WhoAmIRequest {});
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        match AccessServiceClient::new(self.channel.clone())
            .who_am_i(request)
            .await
            .map(tonic::Response::into_inner)
        {
            Ok(caller) => format!("{} {} [{}]", caller.name, caller.credential, caller.roles.join(", ")),
            Err(status) => format!("{:?}: {}", status.code(), status.message()),
        }
    }

    async fn wait_for(&self, token: &str, expected: &str) {
        let found =
            eventually(|| async { self.identify(token).await.contains(expected).then_some(()) }).await;
        assert!(found.is_some(), "expected {expected}, found {}", self.identify(token).await);
    }

    async fn wait_for_status(&self, is_expected: impl Fn(&str) -> bool) {
        let status = || async { format!("{:?}", self.cluster.status(0).await) };
        let found =
            eventually(|| async { Some(status().await).filter(|text| text != "None" && is_expected(text)) })
                .await;
        assert!(found.is_some(), "{}", status().await);
    }
}

fn issuer_entry(name: &str, settings: &str) -> String {
    format!("[[issuers]]\nname = '{name}'\naudiences = ['berth']\n{settings}\n")
}

fn caller_entry(name: &str, selector: &str, role: &str) -> String {
    format!("[[callers]]\nname = '{name}'\nis = ['{selector}']\nroles = ['{role}']\n")
}

/// Returns a role file that grants `role` to the subject `anna`.
fn oidc_file(issuer: &MockIssuer, role: &str) -> String {
    issuer_entry("sso", &format!("url = '{}'", issuer.url)) + &caller_entry("ops", "sso:sub=anna", role)
}

fn with(mut claims: Value, name: &str, value: impl Into<Value>) -> Value {
    claims[name] = value.into();
    claims
}

#[tokio::test(flavor = "multi_thread")]
async fn each_credential_kind_identifies_its_caller() {
    let (rsa, files) = (SigningKey::rsa("rsa"), tempfile::tempdir().unwrap());
    let (entra, sso, k8s) =
        (MockIssuer::with_keys(&[&rsa]).await, MockIssuer::with_tls().await, MockIssuer::with_tls().await);
    sso.publish(&[&sso.key, &rsa]);
    // As in managed clusters, the issuer name and `jwks_uri` differ from the API server's address.
    k8s.set_discovery("kubernetes/test", &entra.keys_url);
    k8s.require_token("pod-token");
    let write = |name: &str, text: &str| {
        fs::write(files.path().join(name), text).unwrap();
        files.path().join(name)
    };
    let (sso_ca, k8s_ca, pod_token) = (
        write("sso.crt", &format!("\u{feff}{}", sso.ca_pem)),
        write("k8s.crt", &k8s.ca_pem),
        write("token", "\u{feff}pod-token\r\n"),
    );
    let entries = [
        issuer_entry("entra", &format!("tenant = '{TENANT}'\nkeys_url = '{}'", entra.keys_url)),
        issuer_entry("sso", &format!("url = '{}'\nca_file = {sso_ca:?}\nname_claim = 'email'", sso.url)),
        issuer_entry(
            "k8s",
            &format!(
                "kubernetes = true\nurl = '{}'\nca_file = {k8s_ca:?}\ntoken_file = {pod_token:?}",
                k8s.url
            ),
        ),
        caller_entry("app", &format!("entra:app:{}", APP.to_uppercase()), "lookup"),
        caller_entry("admins", "entra:role:Berth.Admin", "admin"),
        caller_entry("team", &format!("entra:group:{APP}"), "viewer"),
        caller_entry("ops", "sso:groups=ops", "operator"),
        caller_entry("platform", "sso:groups=platform", "topology"),
        caller_entry("pods", "k8s:iot/*", "report"),
        caller_entry("gw", "cert:CN=gw", "report"),
    ];
    let (file, berth) = (write("access.toml", &entries.concat()), Cli::new(binary()));
    let static_token =
        berth.ok(&format!("access token ci --role viewer --add-to {}", file.display())).trim().to_owned();
    let text = fs::read_to_string(&file).unwrap();
    assert!(!text.contains(&static_token));
    let checked = berth.json(&format!("access check {} --fetch-keys", file.display()));
    assert_eq!([0, 1, 2].map(|index| checked["issuers"][index]["keys"].clone()), [1, 2, 1]);
    let node = Node::start(&text).await;
    node.wait_for_status(|status| status.contains(checked["digest"].as_str().unwrap())).await;

    let app = with(entra_claims(APP), "aud", "berth");
    let user = with(with(app.clone(), "scp", "user_impersonation"), "upn", "anna@corp.example");
    let operator = with(sso.claims("17"), "groups", vec!["platform", "ops"]);
    let pod = |account: &str| k8s.claims(&format!("system:serviceaccount:{account}"));
    for (token, expected) in [
        (static_token.clone(), "ci static-token [viewer]"),
        (rsa.token(&app), "app/o entra [lookup]"),
        // A user does not inherit the application's roles.
        (rsa.token(&user), "entra:object:o entra []"),
        (rsa.token(&with(user, "roles", vec!["Berth.Admin"])), "admins/anna@corp.example entra [admin]"),
        (rsa.token(&operator), "ops/17 oidc [operator, topology]"),
        (
            sso.token(&with(operator, "email", "bo@corp.example")),
            "ops/bo@corp.example oidc [operator, topology]",
        ),
        (k8s.token(&pod("iot:gateway")), "pods/iot/gateway kubernetes [report]"),
        // A selector applies only to its own issuer.
        (k8s.token(&with(pod("iot2:gateway"), "groups", "ops")), "k8s:iot2/gateway kubernetes []"),
    ] {
        assert_eq!(node.identify(&token).await, expected);
    }
    assert!(node.identify(&sso.token(&pod("iot:gateway"))).await.contains("invalid signature"));
    let gateway = node.cluster.cli_as(0, "gw");
    assert_eq!(gateway.json("whoami")["roles"], json!(["report"]));
    assert_eq!(gateway.token(&static_token).json("whoami")["roles"], json!(["viewer"]));
    node.cli(&static_token).ok("hub list");
    assert!(node.cli(&rsa.token(&app)).fail("hub list").contains("viewer"));
    for (claim, value) in [("_claim_names", json!({ "groups": "src1" })), ("hasgroups", json!(true))] {
        let refusal = node.cli(&rsa.token(&with(app.clone(), claim, value))).fail("hub list");
        assert!(refusal.contains("omits its groups") && refusal.contains("app role"), "{refusal}");
    }

    write("token", "expired-token");
    assert!(berth.fail(&format!("access check {} --fetch-keys", file.display())).contains("401"));
    write("access.toml", &oidc_file(&sso, "viewer"));
    assert!(berth.fail(&format!("access check {} --fetch-keys", file.display())).contains("certificate"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_are_refused_with_the_cause() {
    let (issuer, unlisted) = (MockIssuer::start().await, MockIssuer::start().await);
    let node = Node::start(&oidc_file(&issuer, "viewer")).await;
    let claims = issuer.claims("anna");
    assert_eq!(node.identify(&issuer.token(&claims)).await, "ops/anna oidc [viewer]");
    let changed = |name: &str, value: Value| issuer.token(&with(claims.clone(), name, value));
    let header = |algorithm: &str| json!({ "alg": algorithm, "kid": "k1" });
    let expired = changed("exp", json!(now_s() - 600));
    assert!(node.cli(&expired).fail("hub list").contains("has expired"));
    for (token, cause) in [
        (expired, "has expired"),
        (changed("nbf", json!(now_s() + 600)), "not valid yet"),
        (format!("{}.", signing_input(&header("none"), &claims)), "is unsigned"),
        (format!("{}.", signing_input(&header("ES256"), &claims)), "is unsigned"),
        (issuer.key.token_with(&header("HS256"), &claims), "wrong algorithm"),
        (issuer.key.token_with(&header("RS256"), &claims), "wrong algorithm"),
        (issuer.key.token_with(&json!({ "alg": "ES256" }), &claims), "no key ID"),
        (unlisted.token(&claims), "invalid signature"),
        (SigningKey::p256("k2").token(&claims), "unknown key"),
        (changed("aud", json!("other")), "wrong audience \"other\"; request a token for berth"),
        (changed("iss", json!(unlisted.url)), "unknown issuer \"http://127.0.0.1:"),
        (changed("iss", Value::Null), "`iss` claim"),
        (changed("aud", Value::Null), "`aud` claim"),
        (changed("exp", Value::Null), "`exp` claim"),
        (changed("sub", Value::Null), "`sub` claim"),
        (signing_input(&header("ES256"), &claims), "not a valid JSON Web Token"),
        ("berth_unknown".to_owned(), "not in the role file"),
    ] {
        let refusal = node.identify(&token).await;
        assert!(refusal.starts_with("Unauthenticated: ") && refusal.contains(cause), "{cause}: {refusal}");
        assert!(!refusal.contains(&token) && !node.cluster.log(0).contains(&token), "{cause}");
    }
    assert_eq!(unlisted.request_count(), 0);
    // An Entra token with 200 groups has this size.
    assert_eq!(node.identify(&changed("padding", json!("x".repeat(9_000)))).await, "ops/anna oidc [viewer]");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_issuer_outage_and_key_rotation() {
    let issuer = MockIssuer::start().await;
    issuer.respond_with(503, String::new());
    // A bound socket that does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed_url = format!("http://{}", closed.local_addr().unwrap());
    let node = Node::start(
        &(oidc_file(&issuer, "viewer") + &issuer_entry("down", &format!("url = '{closed_url}'"))),
    )
    .await;
    let claims = issuer.claims("anna");
    for claims in [claims.clone(), with(claims.clone(), "iss", closed_url)] {
        let refusal = node.identify(&issuer.token(&claims)).await;
        assert!(refusal.starts_with("Unavailable: ") && refusal.contains("signing keys"), "{refusal}");
    }
    node.wait_for_status(|status| status.contains("returned 503") && status.contains("issuer `down`")).await;

    issuer.publish(&[&issuer.key]);
    node.wait_for(&issuer.token(&claims), "[viewer]").await;
    let next = SigningKey::p256("k2");
    issuer.publish(&[&next]);
    node.wait_for(&next.token(&claims), "[viewer]").await;
    // ECDSA signatures are random, so the connection has not cached this token.
    assert!(node.identify(&issuer.token(&claims)).await.contains("unknown key"));
    node.wait_for_status(|status| !status.contains("issuer `sso`")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn role_file_reloads_and_keeps_last_valid_version() {
    let _expected = expect_errors(&["role file"]);
    let issuer = MockIssuer::start().await;
    let mut node = Node::start(&oidc_file(&issuer, "viewer")).await;
    let anna = || issuer.token(&issuer.claims("anna"));
    assert_eq!(node.identify(&anna()).await, "ops/anna oidc [viewer]");
    // Reloads must keep the cached keys.
    issuer.respond_with(503, String::new());
    let line =
        format!("access token ci --role report,viewer --add-to {}", node.cluster.access_file().display());
    let created = Cli::new(binary()).json(&line);
    let token = created["token"].as_str().unwrap();
    node.wait_for(token, "ci static-token [report, viewer]").await;

    node.cluster.write_access(&oidc_file(&issuer, "root"));
    node.wait_for_status(|status| status.contains("line 8: unknown role")).await;
    assert_eq!(node.identify(&anna()).await, "ops/anna oidc [viewer]");

    node.cluster.write_access(&oidc_file(&issuer, "admin"));
    node.wait_for(token, "not in the role file").await;
    assert_eq!(node.identify(&anna()).await, "ops/anna oidc [admin]");
    node.wait_for_status(|status| !status.contains("unknown role")).await;

    node.cluster.kill(0);
    node.cluster.write_access(&oidc_file(&issuer, "guest"));
    node.cluster.spawn(0);
    assert!(!node.cluster.wait_for_exit(0).unwrap().success());
    assert!(node.cluster.log(0).contains("guest"));
}

#[test]
fn invalid_role_file_is_explained_and_left_unchanged() {
    const SECRET: &str = "berth_0123456789012345678901234567890123456789012";
    let (folder, berth) = (tempfile::tempdir().unwrap(), Cli::new(binary()));
    let file = folder.path().join("access.toml");
    let selector = |text: &str| caller_entry("a", text, "viewer");
    let sso = issuer_entry("sso", "url = 'https://127.0.0.1'");
    for (text, problem) in [
        (selector("cert:CN=a") + "only = { hubs = ['h'] }", "line 5: unknown field `only`"),
        ("second_person_above = 10".to_owned(), "unknown field `second_person_above`"),
        (caller_entry("node", "cert:CN=a", "viewer"), "line 2: the name `node` is reserved"),
        (caller_entry(SECRET, "cert:CN=a", "viewer"), "invalid name"),
        (caller_entry("a", "cert:CN=a", SECRET), "line 4: unknown role"),
        (selector(SECRET), "line 3: caller `a`, value 1 of `is`: unknown prefix"),
        (selector(&format!("token:{SECRET}")), "the token's hash"),
        (selector("cert:a"), "expected cert:CN=NAME"),
        (selector("cert:CN=*.corp"), "only at the end"),
        (sso.clone() + &selector("sso:anna"), "expected sso:CLAIM=VALUE"),
        (sso.repeat(2), "line 5: issuer `sso`: the name is already in use"),
        (sso.replace("'berth'", ""), "`audiences` needs"),
        (sso.clone() + "kubernetes = true", "set `token_file`"),
        (
            issuer_entry("e", &format!("tenant = '{TENANT}'")) + &selector("e:email=a"),
            "does not verify `email`",
        ),
        (issuer_entry("sso", ""), "set one of"),
        (issuer_entry("entra", "tenant = 'common'"), "tenant's ID"),
        ("#".repeat(2 << 20), "too many bytes"),
    ] {
        fs::write(&file, &text).unwrap();
        for command in ["check", "token ci --role viewer --add-to"] {
            let error = berth.fail(&format!("access {command} {}", file.display()));
            assert!(error.contains(problem) && !error.contains(SECRET), "{problem}: {error}");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), text);
    }
}

#[test]
fn empty_role_file_is_invalid_until_a_token_is_added() {
    let (file, berth) = (tempfile::NamedTempFile::new().unwrap(), Cli::new(binary()));
    let path = file.path().display();
    assert!(berth.fail(&format!("access check {path}")).contains("the file is empty"));
    berth.ok(&format!("access token ci --role viewer --add-to {path}"));
    assert_eq!(berth.json(&format!("access check {path}"))["callers"][0]["name"], "ci");
}

#[test]
fn documented_role_file_is_valid() {
    let blocks =
        include_str!("../../../docs/security.md").split("```").filter_map(|block| block.strip_prefix("toml"));
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, blocks.collect::<String>()).unwrap();
    // Without --fetch-keys, the command contacts no issuer.
    let checked = Cli::new(binary()).json(&format!("access check {}", file.path().display()));
    assert_eq!(
        [0, 1, 2].map(|index| checked["issuers"][index]["kind"].clone()),
        ["entra", "oidc", "kubernetes"]
    );
}
