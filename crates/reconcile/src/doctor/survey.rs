//! Reads the settings of hubs and DPS instances, on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::AzureError;
use berth_azure::hub::Configuration;
use berth_azure::resources::{DpsProperties, DpsResource, Service};
use berth_core::{Hub, HubEndpoint, HubNo, Scope};
use berth_proto::v1::Check;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::{Instant, sleep_until};

use super::Doctor;
use super::check::Subject;
use super::findings::HubFacts;
use crate::azure::gate::Priority;
use crate::term::Term;

/// These allow 20 reads a second after a burst of 200. Resource Manager allows 25 after 250.
const READ_INTERVAL: Duration = Duration::from_millis(50);
const BURST: Duration = Duration::from_secs(10);
/// These keep a hub below its 20 configuration calls a minute.
const CONFIGURATIONS_TTL: Duration = Duration::from_secs(60);
const FAILURE_TTL: Duration = Duration::from_secs(5);
pub const LATE: &str = "Azure did not respond in time";
pub const GRANT_READER: &str = "give azure.arm_credential the Reader role on it, or try again";

type Read<T> = Result<T, String>;
type Configurations = Arc<AsyncMutex<Option<(Instant, Read<Vec<Configuration>>)>>>;

/// The caches that the surveys of one term share.
pub struct SurveyCache {
    term: Arc<Term>,
    arm: Service,
    paid_until: AsyncMutex<Instant>,
    /// Resource IDs by lowercase host name or ID scope.
    ids: Mutex<BTreeMap<String, String>>,
    configurations: Mutex<BTreeMap<HubNo, Configurations>>,
}

/// The reads of one plan or diagnosis.
pub struct Survey {
    cache: Arc<SurveyCache>,
    deadline: Instant,
    listing: OnceCell<Read<()>>,
}

impl Survey {
    pub fn new(doctor: &Doctor, term: &Arc<Term>, deadline: Instant) -> Read<Self> {
        let reference =
            doctor.prober.config.arm_credential.as_ref().ok_or("azure.arm_credential is not set")?;
        let mut slot = doctor.surveys.lock();
        let cache = match slot.take().filter(|cache| Arc::ptr_eq(&cache.term, term)) {
            Some(cache) => cache,
            None => {
                let (arm, _) =
                    doctor.prober.resource_manager(reference).map_err(|error| error.to_string())?;
                let (ids, configurations) = Default::default();
                Arc::new(SurveyCache {
                    term: Arc::clone(term),
                    arm,
                    paid_until: Instant::now().into(),
                    ids,
                    configurations,
                })
            }
        };
        Ok(Self { cache: Arc::clone(slot.insert(cache)), deadline, listing: OnceCell::new() })
    }

    /// Returns the hub's facts, and a result for each part that could not be read.
    pub async fn hub(&self, hub: &Hub, with_configurations: bool) -> (Option<HubFacts>, Vec<Check>) {
        let (arm, host) = (&self.cache.arm, hub.name.with_endpoint(HubEndpoint::Classic));
        let subject = Subject::new("hub", &hub.name);
        let gap = |part, cause: String, fix| subject.incomplete(&format!("{part} not checked: {cause}"), fix);
        let id = match self.id(host.as_str()).await {
            Ok(id) => id,
            Err(cause) => return (None, vec![gap("settings", cause, GRANT_READER)]),
        };
        let (resource, groups, health, quotas, configurations) = tokio::join!(
            self.read(arm.hub(&id).boxed()),
            self.read(arm.consumer_groups(&id).boxed()),
            self.read(arm.endpoint_health(&id).boxed()),
            self.read(arm.quota_metrics(&id).boxed()),
            OptionFuture::from(with_configurations.then(|| self.in_time(self.configurations(hub).boxed()))),
        );
        let mut facts = match resource {
            Ok(resource) => HubFacts { name: hub.name.to_string(), resource, ..Default::default() },
            Err(cause) => {
                // The hub may have moved to another resource group.
                self.cache.ids.lock().remove(host.as_str());
                return (None, vec![gap("settings", cause, GRANT_READER)]);
            }
        };
        let mut gaps = Vec::from_iter(facts.address_gap());
        facts.groups = groups.map_err(|e| gaps.push(gap("consumer groups", e, GRANT_READER))).ok();
        facts.health = health.map_err(|e| gaps.push(gap("endpoint health", e, GRANT_READER))).ok();
        if let Ok(quotas) = quotas.map_err(|e| gaps.push(gap("quota", e, GRANT_READER))) {
            facts.messages = quotas.into_iter().find(|quota| quota.name == "TotalMessages");
            let unnamed = "quota not checked: Azure lists no TotalMessages";
            gaps.extend(facts.messages.is_none().then(|| subject.skipped(unnamed, "see the Azure portal")));
        }
        if let Some(read) = configurations.filter(|_| !facts.is_basic()) {
            let fix = "check the hub and its entry in azure.hub_credentials, or try again";
            facts.configurations = read.map_err(|e| gaps.push(gap("configurations", e, fix))).ok();
        }
        (Some(facts), gaps)
    }

    /// Returns the DPS instances in the scope's subscription.
    pub async fn instances(&self, scope: &Scope) -> Read<Vec<DpsProperties>> {
        let (arm, id) = (&self.cache.arm, self.id(&scope.name.as_str().to_ascii_lowercase()).await);
        // The doctor explains a wrong ID scope with the instance that has the scope's host.
        let id =
            id.or_else(|e| self.cache.ids.lock().get(&scope.service_host.to_lowercase()).cloned().ok_or(e))?;
        let subscription = id.split('/').nth(2).unwrap_or_default();
        let all = self.read(async { arm.all(arm.dps_instances(subscription).await?).await }.boxed()).await?;
        Ok(all.into_iter().map(|instance| instance.properties).collect())
    }

    async fn id(&self, host: &str) -> Read<String> {
        let (cached, mut listed) = (|| self.cache.ids.lock().get(host).cloned(), Ok(()));
        if cached().is_none() {
            listed = self.listing.get_or_init(|| self.list().boxed()).await.clone();
        }
        cached().ok_or_else(|| listed.err().unwrap_or_else(|| "Resource Manager does not list it".to_owned()))
    }

    /// Caches the IDs in all subscriptions. A subscription that fails does not hide the others.
    async fn list(&self) -> Read<()> {
        let arm = &self.cache.arm;
        let all = self.read(async { arm.all(arm.subscriptions().await?).await }.boxed()).await?;
        let lists = stream::iter(all).map(|subscription| async move {
            let id = &subscription.subscription_id;
            let (hubs, instances) = tokio::join!(
                self.read(async { arm.all(arm.hubs(id).await?).await }.boxed()),
                self.read(async { arm.all(arm.dps_instances(id).await?).await }.boxed()),
            );
            let mut ids = self.cache.ids.lock();
            for hub in hubs.iter().flatten() {
                ids.insert(hub.properties.host_name.to_lowercase(), hub.id.clone());
            }
            for DpsResource { id, properties, .. } in instances? {
                let host = properties.service_operations_host_name.map(|host| host.to_string());
                ids.extend(
                    host.iter().chain(&properties.id_scope).map(|key| (key.to_lowercase(), id.clone())),
                );
            }
            hubs.map(drop)
        });
        lists.buffer_unordered(16).collect::<Vec<Read<()>>>().await.into_iter().collect()
    }

    async fn configurations(&self, hub: &Hub) -> Read<Vec<Configuration>> {
        let slot = Arc::clone(self.cache.configurations.lock().entry(hub.no).or_default());
        let mut slot = slot.lock().await;
        if let Some((_, read)) = slot.as_ref().filter(|(expiry, _)| Instant::now() < *expiry) {
            return read.clone();
        }
        let azure = &self.cache.term.azure;
        azure.check_credential(hub).await.map_err(|error| error.problem)?;
        let read = azure.configurations(hub, Priority::Charged).await;
        let expiry = Instant::now() + if read.is_ok() { CONFIGURATIONS_TTL } else { FAILURE_TTL };
        slot.insert((expiry, read.map_err(|error| error.problem))).1.clone()
    }

    async fn read<T>(&self, call: BoxFuture<'_, Result<T, AzureError>>) -> Read<T> {
        let paced = async {
            let mut paid_until = self.cache.paid_until.lock().await;
            sleep_until(paid_until.checked_sub(BURST).unwrap_or(*paid_until)).await;
            *paid_until = Instant::now().max(*paid_until) + READ_INTERVAL;
            drop(paid_until);
            call.await.map_err(|error| error.to_string())
        };
        self.in_time(paced).await
    }

    async fn in_time<T>(&self, read: impl Future<Output = Read<T>>) -> Read<T> {
        let clock = &self.cache.term.clock;
        // A timeout polls its future once even after the deadline.
        let read = OptionFuture::from(
            (clock.instant() < self.deadline).then(|| clock.timeout_at(self.deadline, read)),
        );
        read.await.and_then(Result::ok).ok_or(LATE)?
    }
}
