//! An Azure that says what a test has it say.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use berth_core::reconcile::{IdentitySeen, RegistrationSeen};
use berth_core::{DeviceId, HubName, RegistrationId, Scope};
use berth_server::reconcile::{
    Authority, Cursor, EnrollmentRecord, EnrollmentRow, IdentityRow, Listing, MayWrite, RegistrationRow,
    SkippedWrites, Trouble, WriteMethod,
};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::stage::SCOPE;

#[derive(Default)]
struct Script {
    registrations: HashMap<String, Result<Option<RegistrationSeen>, Trouble>>,
    identities: HashMap<String, Result<IdentitySeen, Trouble>>,
    /// Devices that some hubs do not have, whatever is said of them elsewhere.
    gone: HashSet<(String, String)>,
    enrolled: Vec<EnrollmentRow>,
    registered: HashMap<String, Vec<RegistrationRow>>,
    listed: HashMap<String, Vec<IdentityRow>>,
    /// What an enrollment says, where it says anything.
    enrollments: HashMap<String, RegistrationSeen>,
    /// Questions after registrations, and all questions.
    asked: (usize, usize),
    /// Pages of enrollments that were read. They also count in `asked`.
    enrollment_pages: usize,
    /// Enrollments that were rewritten.
    written: usize,
}

/// Says what it was told to say, and counts.
#[derive(Clone)]
pub struct Scripted {
    script: Arc<Mutex<Script>>,
    held: watch::Sender<bool>,
    writes_held: watch::Sender<bool>,
    /// Writes that were begun, by reading what is there.
    begun: watch::Sender<usize>,
    count: watch::Sender<usize>,
}

impl Scripted {
    pub fn new() -> Self {
        Self {
            script: Arc::default(),
            held: watch::Sender::new(false),
            writes_held: watch::Sender::new(false),
            begun: watch::Sender::new(0),
            count: watch::Sender::new(0),
        }
    }

    /// What is said of a registration, that of another scope by its name, a slash and the ID; there are no enrollments.
    pub fn registration(&self, id: &str, said: Result<Option<RegistrationSeen>, Trouble>) {
        self.script.lock().registrations.insert(id.to_owned(), said);
    }

    pub fn identity(&self, id: &str, said: Result<IdentitySeen, Trouble>) {
        self.script.lock().identities.insert(id.to_owned(), said);
    }

    /// One hub does not have it, whatever is said of it elsewhere.
    pub fn gone_from(&self, hub: &str, id: &str) {
        self.script.lock().gone.insert((hub.to_owned(), id.to_owned()));
    }

    /// What is said of an enrollment.
    pub fn enrollment(&self, id: &str, said: RegistrationSeen) {
        self.script.lock().enrollments.insert(id.to_owned(), said);
    }

    /// Lists an enrollment, by the device's name at DPS and in its hub.
    pub fn enroll(&self, registration: &str, device: &str, is_disabled: bool) {
        self.script.lock().enrolled.push(EnrollmentRow {
            registration: registration.parse().unwrap(),
            device: device.parse().unwrap(),
            is_disabled,
            seen: None,
        });
    }

    /// No enrollment is listed any more.
    pub fn forget_enrollments(&self) {
        self.script.lock().enrolled.clear();
    }

    /// Lists the registration of a group's device.
    pub fn group(&self, group: &str, id: &str, seen: RegistrationSeen) {
        let row = RegistrationRow { registration: id.parse().unwrap(), seen };
        self.script.lock().registered.entry(group.to_owned()).or_default().push(row);
    }

    /// Lists an identity of a hub.
    pub fn list(&self, hub: &str, device: &str, is_enabled: bool) {
        let row = IdentityRow { device: device.parse().unwrap(), is_enabled };
        self.script.lock().listed.entry(hub.to_owned()).or_default().push(row);
    }

    async fn page<T: Clone>(
        &self,
        from: Option<&Cursor>,
        rows: impl FnOnce(&Script) -> Vec<T>,
    ) -> Listing<T> {
        let all = self.answer(false, rows).await;
        let start: usize = from.map_or(0, |Cursor(at)| at.parse().unwrap());
        let end = all.len().min(start + PAGE_ROWS);
        let next = (end < all.len()).then(|| Cursor(end.to_string()));
        Listing { rows: all[start..end].to_vec(), odd: 0, next }
    }

    /// From now on nothing is answered until it is released.
    pub fn hold(&self) {
        self.held.send_replace(true);
    }

    pub fn release(&self) {
        self.held.send_replace(false);
    }

    /// From now on whoever is to write waits after it has read, until it is released.
    pub fn hold_writes(&self) {
        self.writes_held.send_replace(true);
    }

    pub fn release_writes(&self) {
        self.writes_held.send_replace(false);
    }

    /// Waits until somebody has read what it is about to rewrite.
    pub async fn about_to_write(&self) {
        self.begun.subscribe().wait_for(|begun| *begun > 0).await.unwrap();
    }

    pub fn registrations(&self) -> usize {
        self.script.lock().asked.0
    }

    pub fn written(&self) -> usize {
        self.script.lock().written
    }

    pub fn enrollment_pages(&self) -> usize {
        self.script.lock().enrollment_pages
    }

    /// Returns the number of calls, without pages of enrollments.
    pub fn device_calls(&self) -> usize {
        self.calls() - self.enrollment_pages()
    }

    pub fn calls(&self) -> usize {
        self.script.lock().asked.1
    }

    /// Waits until so many questions were asked.
    pub async fn asked(&self, count: usize) {
        self.count.subscribe().wait_for(|asked| *asked >= count).await.unwrap();
    }

    async fn answer<T>(&self, of_registration: bool, say: impl FnOnce(&Script) -> T) -> T {
        let said = {
            let mut script = self.script.lock();
            script.asked.0 += usize::from(of_registration);
            script.asked.1 += 1;
            self.count.send_replace(script.asked.1);
            say(&script)
        };
        self.held.subscribe().wait_for(|held| !held).await.unwrap();
        said
    }
}

impl Authority for Scripted {
    fn registration<'a>(
        &'a self,
        scope: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<RegistrationSeen>, Trouble>> {
        let of_other = format!("{}/{id}", scope.name);
        let key = if scope.name.as_str() == SCOPE { id.as_str() } else { &of_other };
        let said = self.script.lock().registrations.get(key).cloned();
        let say = |_: &Script| said.unwrap_or(Ok(None));
        Box::pin(self.answer(true, say))
    }

    fn enrollment<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<RegistrationSeen>, Trouble>> {
        Box::pin(self.answer(false, |script| Ok(script.enrollments.get(id.as_str()).cloned())))
    }

    fn identity<'a>(
        &'a self,
        hub: &'a HubName,
        device: &'a DeviceId,
    ) -> BoxFuture<'a, Result<IdentitySeen, Trouble>> {
        let say = |script: &Script| {
            if script.gone.contains(&(hub.to_string(), device.to_string())) {
                return Ok(IdentitySeen::Missing);
            }
            let said = script.identities.get(device.as_str()).cloned();
            said.unwrap_or_else(|| Err(Trouble::Nonsense("not in the script".to_owned())))
        };
        Box::pin(self.answer(false, say))
    }

    fn read_enrollment<'a>(
        &'a self,
        _: &'a Scope,
        id: &'a RegistrationId,
    ) -> BoxFuture<'a, Result<Option<EnrollmentRecord>, Trouble>> {
        let (state, policy) = (RegistrationSeen::Unassigned, Default::default());
        let record = EnrollmentRecord { registration: id.clone(), state, policy, body: None };
        Box::pin(self.answer(false, |_| Ok(Some(record))))
    }

    fn write_enrollments<'a>(
        &'a self,
        _: &'a Scope,
        _: Vec<(EnrollmentRecord, HubName)>,
        _: WriteMethod,
        permit: &'a MayWrite<'a>,
    ) -> BoxFuture<'a, Result<SkippedWrites, Trouble>> {
        Box::pin(async move {
            self.begun.send_modify(|begun| *begun += 1);
            self.writes_held.subscribe().wait_for(|held| !held).await.unwrap();
            permit()?;
            self.script.lock().written += 1;
            Ok(SkippedWrites::default())
        })
    }

    fn enrollments<'a>(
        &'a self,
        _: &'a Scope,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<EnrollmentRow>, Trouble>> {
        self.script.lock().enrollment_pages += 1;
        let from = from.cloned();
        Box::pin(async move { Ok(self.page(from.as_ref(), |script| script.enrolled.clone()).await) })
    }

    fn groups<'a>(
        &'a self,
        _: &'a Scope,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<String>, Trouble>> {
        let from = from.cloned();
        let groups = |script: &Script| script.registered.keys().cloned().collect();
        Box::pin(async move { Ok(self.page(from.as_ref(), groups).await) })
    }

    fn registrations<'a>(
        &'a self,
        _: &'a Scope,
        group: &str,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<RegistrationRow>, Trouble>> {
        let (group, from) = (group.to_owned(), from.cloned());
        Box::pin(
            async move { Ok(self.page(from.as_ref(), |script| script.registered[&group].clone()).await) },
        )
    }

    fn identities<'a>(
        &'a self,
        hub: &'a HubName,
        from: Option<&Cursor>,
    ) -> BoxFuture<'a, Result<Listing<IdentityRow>, Trouble>> {
        let from = from.cloned();
        let listed = |script: &Script| script.listed.get(hub.as_str()).cloned().unwrap_or_default();
        Box::pin(async move { Ok(self.page(from.as_ref(), listed).await) })
    }
}

/// Rows of a page.
const PAGE_ROWS: usize = 2;
