//! The invariants on what apps are told, through `Follow` and through the gateway.

use berth_azure::hub;
use berth_emulator::Command;
use berth_gateway::{Config, Gateway};
use http::{HeaderMap, Method};

use super::case::Trait;
use super::checks::Invariant;
use super::world::{Device, Fleet};
use crate::app::{Answer, Operation};
use crate::bed::{AzureBed, HUBS};
use crate::{KEY, gateway};

const PROMPT_SECONDS: u64 = 10;
/// No jump shortens a wait of the gateway. With this deadline, it answers instead of waiting a second.
const HASTY_MS: u64 = 900;
const PATIENT_MS: u64 = 50_000;

pub struct GatewayApp {
    _gateway: Gateway,
    pub client: hub::Service,
}

impl GatewayApp {
    async fn start(bed: &AzureBed) -> Self {
        let mut settings = gateway::settings(bed);
        // The gateway's own signatures would expire when the emulator's clock jumps.
        let token = format!("token-file:{}", bed.dir.path().join("arm-token").display());
        settings.azure.hub_credentials = Some(HUBS.map(|hub| (hub.to_owned(), token.clone())).into());
        let running = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
        running.ready().await;
        Self { client: gateway::app(bed, &running, "owner", KEY), _gateway: running }
    }

    async fn invoke(&self, id: &str, timeout_ms: u64) -> Answer {
        let mut headers = HeaderMap::new();
        headers.insert("berth-timeout-ms", timeout_ms.into());
        let path = ["twins", id, "methods"];
        let (status, headers, _) =
            gateway::send(&self.client, Method::POST, &path, headers, r#"{"methodName":"ping"}"#).await;
        match headers.get("iothub-errorcode").map(|name| name.to_str().unwrap()) {
            Some("DeviceNotFound") => Answer::NotFound,
            Some("DeviceNotOnline") => Answer::Offline,
            _ if status == 200 => Answer::Success,
            _ => Answer::Temporary,
        }
    }
}

impl Fleet {
    /// Calls a device, and checks the answer against its state.
    pub async fn check_answer(&mut self, device: Device) {
        if self.stored(device).await.is_none() {
            return;
        }
        if self.works(device) {
            self.check_live_answer(device).await;
        } else if self.count_identities(device.id) == 0 {
            self.check_final_answer(device, Answer::NotFound).await;
        }
    }

    pub fn works(&self, device: Device) -> bool {
        device.hub.is_some_and(|hub| self.identity(device.id, hub) == Some(true))
    }

    /// Calls a known device that works or is registering. The app gives up when it is told to wait.
    pub async fn check_live_answer(&mut self, device: Device) {
        let answer = if self.has(Trait::UsesGateway) {
            self.invoke_through_gateway(device, HASTY_MS).await
        } else {
            let mut operation = Operation::new(&self.bed, device.id);
            while operation.end.is_none() && operation.waited.is_zero() {
                self.spend_budgets();
                operation.step(&self.bed).await;
            }
            operation.answer()
        };
        self.log(format!("the app of {} gets {answer:?}", device.id));
        if answer == Answer::NotFound && !self.is_exempt(Invariant::LiveDevicesAreNotDenied, device).await {
            let mapping = self.stored(device).await;
            self.violate(
                Invariant::LiveDevicesAreNotDenied,
                format!("{} is not gone: {mapping:?}", device.id),
            );
        }
    }

    /// Calls a device while it sleeps, unless it has a second identity.
    pub async fn check_sleeper(&mut self, device: Device) {
        let Some(mapping) = self.stored(device).await else { return };
        if device.hub != Some(&mapping.hub) || !self.works(device) || self.count_identities(device.id) > 1 {
            return;
        }
        let _ = self
            .bed
            .azure
            .command(Command::Disconnect { hub: mapping.hub, device: device.id.to_owned() })
            .await;
        self.check_final_answer(device, Answer::Offline).await;
        self.connect_all().await;
    }

    async fn check_final_answer(&mut self, device: Device, expected: Answer) {
        if self.is_exempt(Invariant::FinalAnswersArePrompt, device).await {
            return;
        }
        let mut answer = self.bed.invoke_within(device.id, PROMPT_SECONDS).await.answer();
        // `Follow` has let the time pass that the gateway would spend on the proof.
        if answer == Answer::NotFound && self.has(Trait::UsesGateway) {
            answer = self.invoke_through_gateway(device, PATIENT_MS).await;
        }
        self.log(format!("the app of {} gets {answer:?}", device.id));
        if answer == expected || self.is_exempt(Invariant::FinalAnswersArePrompt, device).await {
            return;
        }
        if answer != Answer::NotFound || !self.is_exempt(Invariant::LiveDevicesAreNotDenied, device).await {
            let mapping = self.stored(device).await;
            self.violate(
                Invariant::FinalAnswersArePrompt,
                format!("{} is {expected:?}: {mapping:?}", device.id),
            );
        }
    }

    async fn invoke_through_gateway(&mut self, device: Device, timeout_ms: u64) -> Answer {
        self.start_gateway().await;
        self.spend_budgets();
        self.gateway.as_ref().unwrap().invoke(device.id, timeout_ms).await
    }

    pub async fn start_gateway(&mut self) -> &GatewayApp {
        if self.gateway.is_none() {
            self.gateway = Some(GatewayApp::start(&self.bed).await);
        }
        self.gateway.as_ref().unwrap()
    }

    /// Empties the budgets of all registries and scopes, as a burst of other calls does.
    fn spend_budgets(&self) {
        if self.has(Trait::SpendsBudgets) {
            self.bed.spend_budgets(&Vec::from_iter(self.bed.node.directory().newest().topology().hubs()));
        }
    }
}
