//! The check before a move: its predictions come true on the emulator, and every entry point reports the same ones.

use std::collections::BTreeSet;

use berth_azure::IfMatch;
use berth_azure::hub::{DeviceCapabilities, DeviceStatus, Identity, TwinChange};
use berth_azure::id::RegistrationId;
use berth_core::risk::RiskKinds;
use berth_emulator::{Command, MoveCopiesStatus};
use berth_sim::{apply, simulated};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::case::Trait;
use super::world::Fleet;
use crate::bed::{HUBS, device};

pub const A: &str = HUBS[0];
pub const B: &str = HUBS[1];
pub const C: &str = HUBS[2];

/// A way in which the move of `m0` from A to B differs from a healthy one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fact {
    NoRecord,
    OldTwin,
    Revoked,
    OriginDown,
    DestinationDown,
    Edge,
    Child,
    Module,
    /// The device sleeps, and has a message.
    Queue,
}

/// Returns the risks in the JSON that ends a command's output.
pub fn in_output(output: &str) -> Vec<Value> {
    let json = Vec::from_iter(output.lines().skip_while(|line| !line.starts_with('{'))).join("\n");
    let result: Value =
        serde_json::Deserializer::from_str(&json).into_iter().next().expect(output).expect(output);
    result["risks"].as_array().expect(output).clone()
}

fn kinds(output: &str) -> BTreeSet<String> {
    in_output(output).iter().map(|risk| risk["kind"].as_str().unwrap().to_owned()).collect()
}

#[track_caller]
fn assert_kinds(output: &str, expected: &[&str]) {
    assert_eq!(kinds(output), expected.iter().map(ToString::to_string).collect(), "{output}");
}

impl Fleet {
    /// Runs a command that must succeed.
    pub async fn run(&mut self, line: &str) -> String {
        self.berth(line).await.unwrap_or_else(|| panic!("{}", self.report))
    }

    pub async fn edit_at(&self, hub: &str, id: &str, edit: impl FnOnce(&mut Identity)) -> Identity {
        let mut identity = self.bed.hubs[hub].identity(&device(id)).await.unwrap();
        edit(&mut identity);
        self.bed.hubs[hub].put_identity(&identity, &IfMatch::Any).await.unwrap()
    }

    pub async fn revoke(&self, hub: &str) {
        self.edit_at(hub, "m0", |identity| {
            identity.status = Some(DeviceStatus::Disabled);
            identity.status_reason = Some("stolen".to_owned());
        })
        .await;
    }

    async fn tag(&self, hub: &str, value: &str) {
        let change = TwinChange { tags: Some(json!({ "copy": value })), desired: None };
        self.bed.hubs[hub].patch_twin(&device("m0"), &change, &IfMatch::Any).await.unwrap();
    }

    pub async fn add_old_twin(&self, hub: &str) {
        self.bed.hubs[hub].put_identity(&Identity::new(device("m0")), &IfMatch::Absent).await.unwrap();
        self.tag(hub, "old").await;
    }

    pub async fn arrange(&mut self, fact: Fact) {
        let make_edge = |identity: &mut Identity| {
            identity.capabilities = Some(DeviceCapabilities { iot_edge: true, unknown: Default::default() });
        };
        match fact {
            Fact::NoRecord => self
                .bed
                .dps
                .delete_registration(&RegistrationId::new("m0").unwrap(), &IfMatch::Any)
                .await
                .unwrap(),
            Fact::OldTwin => self.add_old_twin(B).await,
            Fact::Revoked => self.revoke(A).await,
            Fact::OriginDown => self.set_outage(A, true).await.unwrap(),
            Fact::DestinationDown => self.set_outage(B, true).await.unwrap(),
            Fact::Edge => drop(self.edit_at(A, "m0", make_edge).await),
            Fact::Child => {
                let parent = self.edit_at(A, "m1", make_edge).await;
                self.edit_at(A, "m0", |child| child.device_scope = parent.device_scope).await;
            }
            Fact::Queue => {
                self.bed.run(Command::Disconnect { hub: A.to_owned(), device: "m0".to_owned() }).await;
                self.bed
                    .run(Command::Queue { hub: A.to_owned(), device: "m0".to_owned(), messages: 1 })
                    .await;
                self.sleeper = Some("m0");
            }
            Fact::Module => self.bed.add_module("m0", A).await,
        }
        self.bed.pass_query_lag();
    }

    /// Sends JSON to the API, or a form to the console. Returns the body of the response.
    pub async fn http(&self, line: &str, body: impl ToString) -> String {
        let host = match line {
            "GET /metrics" => self.bed.node.addresses().http.to_string(),
            _ => self.bed.node.endpoint().to_string().replace("http://", ""),
        };
        let body = body.to_string();
        let kind = if line.contains("/console/") { "x-www-form-urlencoded" } else { "json" };
        let request = format!(
            "{line} HTTP/1.0\r\nHost: {host}\r\nOrigin: http://{host}\r\nContent-Type: application/{kind}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = berth_host::net::TcpStream::connect(&[host.parse().unwrap()]).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response.split_once("\r\n\r\n").unwrap().1.to_owned()
    }
}

/// Plans the move, and then makes it without Berth.
async fn compare_with_emulator(traits: &[Trait], facts: &[Fact]) {
    let mut fleet =
        Fleet::configured(traits, |config| config.switches.move_copies_status = MoveCopiesStatus::No).await;
    fleet.tag(A, "current").await;
    for fact in facts {
        fleet.arrange(*fact).await;
    }
    let predicted = kinds(&fleet.run(&format!("migrate plan m0 --to {B} --json")).await);
    let case = format!("{traits:?} {facts:?}: {predicted:?}");
    fleet.enroll(0, B).await;
    let has_moved = fleet.register(0).await;
    assert_eq!(
        predicted.contains("DESTINATION_DOWN") || predicted.contains("ORIGIN_DOWN"),
        !has_moved,
        "{case}"
    );
    assert_eq!(predicted.contains("NOT_CHECKED"), !fleet.hubs_down.is_empty(), "{case}");
    if has_moved {
        let twin = fleet.bed.hubs[B].twin(&device("m0")).await.unwrap();
        let is_enabled_again = facts.contains(&Fact::Revoked) && twin.is_enabled();
        let copy = &twin.tags.unwrap_or_default()["copy"];
        assert_eq!(predicted.contains("TWIN_NOT_CARRIED"), copy != "current", "{case}");
        assert_eq!(
            predicted.contains("TWIN_OVERWRITTEN"),
            facts.contains(&Fact::OldTwin) && copy != "old",
            "{case}"
        );
        assert_eq!(predicted.contains("REVOKED"), is_enabled_again && fleet.hubs_down.is_empty(), "{case}");
    }
    fleet.stop().await;
}

async fn compare_combinations(traits: &[Trait]) {
    for outage in [None, Some(Fact::OriginDown), Some(Fact::DestinationDown)] {
        for mask in 0..8 {
            let all = [Fact::NoRecord, Fact::OldTwin, Fact::Revoked].into_iter().enumerate();
            let facts = all.filter(|(bit, _)| mask >> bit & 1 == 1).map(|(_, fact)| fact);
            Box::pin(compare_with_emulator(traits, &Vec::from_iter(facts.chain(outage)))).await;
        }
    }
}

#[apply(simulated!)]
async fn predictions_come_true() {
    compare_combinations(&[]).await;
}

#[apply(simulated!)]
async fn predictions_come_true_for_a_group_that_resets_twins() {
    compare_combinations(&[Trait::Group, Trait::Resets]).await;
}

#[apply(simulated!)]
async fn every_entry_point_reports_the_same_risks() {
    let states: [(Fact, &[&str], &str); 8] = [
        (Fact::NoRecord, &["TWIN_NOT_CARRIED"], "will not carry twins"),
        (Fact::OldTwin, &["TWIN_OVERWRITTEN", "WRITES_LOST"], "will be overwritten"),
        (Fact::Revoked, &["REVOKED"], "does not redirect a disabled device"),
        (Fact::OriginDown, &["ORIGIN_DOWN", "NOT_CHECKED"], "source is offline"),
        (Fact::DestinationDown, &["DESTINATION_DOWN", "NOT_CHECKED"], "destination is offline"),
        (Fact::Edge, &["IOT_EDGE"], "automatic deployments do not move"),
        (Fact::Child, &["IOT_EDGE", "IOT_EDGE_CHILD"], "parent relationships do not move"),
        (Fact::Module, &["MODULES"], "module twins do not move"),
    ];
    for (fact, expected, sentence) in states {
        let mut fleet = Fleet::start(&[]).await;
        fleet.run(&format!("hub cordon {C}")).await;
        fleet.arrange(fact).await;
        let accept = RiskKinds::ALL;
        let spec = json!({ "spec": { "mode": "CUT_OVER", "selector": { "hub": A }, "target": { "hub": B }, "accept": accept.names() } });
        let evacuation = json!({ "source": { "hub": A }, "target": { "hub": B } });
        let texts = [
            fleet.run(&format!("migrate plan --from {A} --to {B}")).await,
            fleet.run(&format!("migrate create --from {A} --to {B} --dry-run --accept {accept}")).await,
            fleet.http("POST /console/new-migration", format!("from=hub:{A}&to=hub:{B}")).await,
            fleet.http(&format!("GET /console/action?do=evacuate&id=hub:{A}&to=hub:{B}"), "").await,
        ];
        // The console's evacuation has a notice of its own for that.
        let has_notice = |text: &str| matches!(fact, Fact::OriginDown) && text.contains("The source is down");
        texts
            .iter()
            .for_each(|text| assert!(text.contains(sentence) || has_notice(text), "{fact:?}: {text}"));
        let mut results = vec![
            fleet.http("POST /v1/migrations/plan", &spec).await,
            fleet.http("POST /v1/migrations?dry_run=true", &spec).await,
            fleet.http("POST /v1/migrations/evacuate?dry_run=true&reason=test", &evacuation).await,
        ];
        for command in [
            format!("migrate plan --from {A} --to {B} --cut-over"),
            format!("migrate run m0 m1 --to {B} --cut-over --dry-run"),
            format!("migrate create --from {A} --to {B} --cut-over"),
            format!("evacuate {A} --to {B} --reason test --dry-run"),
            format!("balance --empty {A} --create --cut-over"),
            "migrate start 2 --dry-run".to_owned(),
        ] {
            results.push(fleet.run(&format!("{command} --json --accept {accept}")).await);
        }
        results.push(fleet.http("POST /v1/migrations/2/start?dry_run=true", "{}").await);
        fleet.run("migrate cancel 2").await;
        results.push(fleet.run(&format!("evacuate {A} --to {B} --reason test --json")).await);
        for result in results {
            let mut found = kinds(&result);
            // The target check also reads a hub's configurations.
            found.retain(|kind| kind != "TARGET_CHECK" || fleet.hubs_down.is_empty());
            assert_eq!(
                found,
                expected.iter().chain(&["UNREACHABLE"]).map(ToString::to_string).collect(),
                "{result}"
            );
        }
        fleet.stop().await;
    }
}

/// Hands `m0` over to B, in a migration that stays open.
pub async fn after_handover(traits: &[Trait]) -> Fleet {
    let mut fleet = Fleet::start(traits).await;
    fleet.accept_if_refused(&format!("migrate create m0 --to {B}")).await.unwrap();
    fleet.run("migrate start 1").await;
    fleet.wait_for_call("dps.enrollment.bulk").await;
    assert!(fleet.register(0).await);
    fleet.wait_for_members(1, "SETTLED").await;
    fleet
}

#[apply(simulated!)]
async fn healthy_handover_and_its_rollback_have_no_risk() {
    let mut fleet = after_handover(&[]).await;
    assert_kinds(&fleet.run(&format!("migrate create m1 --to {B} --json")).await, &[]);
    assert_kinds(&fleet.run("migrate rollback 1 --json").await, &[]);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn rollback_has_the_risks_of_the_swapped_hubs() {
    let mut fleet = after_handover(&[Trait::Resets]).await;
    fleet.add_old_twin(A).await;
    fleet.revoke(B).await;
    let expected = ["TWIN_NOT_CARRIED", "TWIN_OVERWRITTEN", "REVOKED", "WRITES_LOST", "UNREACHABLE"];
    assert_kinds(&fleet.run("migrate rollback 1 --dry-run --json").await, &expected[..3]);
    assert_kinds(&fleet.run("migrate rollback 1 --now --dry-run --json").await, &expected);
    assert_kinds(&fleet.http("POST /v1/migrations/1/rollback", json!({ "now": true })).await, &expected);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn identities_outside_the_sample_are_counted() {
    let mut fleet = Fleet::start(&[]).await;
    let plan = format!("migrate plan --from {A} --to {B} --enrollments 1 --json");
    assert_kinds(&fleet.run(&plan).await, &[]);
    fleet.bed.seed("unmapped-", B, 1).await;
    fleet.pass(120).await;
    assert_kinds(&fleet.run(&plan).await, &["TWIN_OVERWRITTEN"]);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn http_starts_a_move_with_a_disconnect() {
    let fleet = Fleet::start(&[]).await;
    let body = |seconds: u32| json!({ "spec": { "selector": { "hub": A }, "target": { "hub": B } }, "disconnect_seconds": seconds });
    assert!(fleet.http("POST /v1/migrations", body(1)).await.contains("INVALID_ARGUMENT"));
    assert_kinds(&fleet.http("POST /v1/migrations", body(60)).await, &[]);
    assert_eq!(
        Vec::from_iter(fleet.migrations().await.iter().map(|migration| migration.disconnect_seconds)),
        [60]
    );
    fleet.stop().await;
}

#[test]
fn manual_lists_every_kind() {
    let manual =
        [include_str!("../../../docs/migrations.md"), include_str!("../../../docs/reference/migrations.md")]
            .concat();
    for kind in berth_core::risk::RiskKind::ALL {
        assert!(manual.contains(&format!("`{}`", kind.name())), "{kind:?}");
    }
}
