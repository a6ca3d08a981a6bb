//! Takes the lines of one step of a journey.

use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;

use super::devices::Journey;
use crate::app::Operation;

/// The first round shows Berth the devices' changes, and the second its own reaction to the calls.
const ROUNDS_MIN: u32 = 3;
const ROUNDS_MAX: u32 = 10;
/// The deadline of an app's call.
const CALL_SECONDS: u64 = 30;
/// These reasons end by themselves.
const PASSING_REASONS: [&str; 4] = ["CONFIRMING", "DEFERRED", "IDENTITY_UNREAD", "REGISTERING"];

impl Journey {
    /// Restarts and calls the devices until a round changes no line, and adds those lines to the record.
    pub(super) async fn record(&mut self, step: &str) {
        let mut previous = String::new();
        for round in 1..=ROUNDS_MAX {
            self.restart_devices().await;
            self.pass_time().await;
            let members = self.members().await;
            let lines = self.take_lines(step, &members).await;
            let is_passing =
                |member: &v1::MigrationMember| PASSING_REASONS.contains(&member.hindrance_kind.as_str());
            if round >= ROUNDS_MIN && lines == previous && !members.iter().any(is_passing) {
                self.lines += &lines;
                self.lines.push('\n');
                return;
            }
            previous = lines;
            self.pass_time().await;
        }
        panic!("these lines are not final:\n{previous}");
    }

    async fn take_lines(&self, step: &str, members: &[v1::MigrationMember]) -> String {
        let mut calls = self.devices.map(|device| Operation::new(&self.bed, device.id));
        self.bed.drive(&mut calls, CALL_SECONDS).await;
        let title = format!("{}, {step}:", self.name);
        let mut lines = String::new();
        for (device, call) in self.devices.iter().zip(calls) {
            let mapping = self.bed.mapping(device.id).await;
            let status = format!("{:?}", mapping.status());
            let scope = if mapping.scope.is_empty() { "no scope" } else { "scope" };
            let answer = format!("{:?}", call.answer());
            let member = members.iter().find(|member| member.device_id == device.id);
            let line = format!(
                "{title:<25} {:<22} uses {} | {status:<10} {} {scope:<8} | {answer:<9} | {}\n",
                device.id,
                short_name(device.hub),
                short_name(&mapping.hub),
                member.map_or("no member".to_owned(), reason),
            );
            lines += &line;
        }
        lines
    }

    /// Returns no members before the journey's migration exists.
    pub(super) async fn members(&self) -> Vec<v1::MigrationMember> {
        let request = v1::ListMembersRequest { parent: "migrations/1".to_owned(), ..Default::default() };
        match MigrationServiceClient::new(self.bed.node.channel()).list_members(request).await {
            Ok(page) => page.into_inner().members,
            Err(status) if status.code() == tonic::Code::NotFound => Vec::new(),
            Err(status) => panic!("{status:?}"),
        }
    }
}

fn short_name(hub: &str) -> &str {
    hub.split('.').next().unwrap()
}

fn reason(member: &v1::MigrationMember) -> String {
    if member.hindrance.is_empty() {
        return "no reason".to_owned();
    }
    format!("{}: {}", member.hindrance_kind, member.hindrance)
}
