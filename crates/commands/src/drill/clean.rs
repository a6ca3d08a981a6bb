//! Removes what a drill has created. It needs only the drill's name, so it also serves `--clean`.

use berth_azure::IfMatch;
use berth_azure::dps::RegistrationStatus;
use berth_client::v1;
use berth_core::risk::RiskKinds;
use berth_json::migration::number;
use berth_ops::action::{Action, Context, RollbackInput};
use berth_ops::read;
use tokio::time::Instant;
use v1::MigrationVerb;

use super::{Drill, REASON, has_ended, next_poll};
use crate::failure::Failure;

impl Drill {
    /// Tries every removal, and describes those that failed.
    ///
    /// The enrollment goes before the identities, so that DPS creates no new one. The mapping goes last, so that a
    /// sweep cannot adopt the device again.
    pub(super) async fn clean(&self) -> Vec<String> {
        let mut remains = Vec::new();
        let mut note = |what: &str, result: Result<(), Failure>| {
            remains.extend(result.err().map(|failure| format!("{what}: {}", failure.message)));
        };
        let (azure, dps) = (&self.azure, self.azure.dps.host());
        note("the migration", self.remove_migrations().await);
        note(&format!("the enrollment in {dps}"), azure.delete_enrollment().await.map_err(Failure::from));
        // `--clean` cannot know whether the earlier drill had a group.
        if self.args.group || self.args.clean.is_some() {
            note(
                &format!("the enrollment group in {dps}"),
                azure.delete_group().await.map_err(Failure::from),
            );
        }
        note(&format!("the registration in {dps}"), self.remove_record().await);
        for hub in &azure.hubs {
            note(
                &format!("the identity in {}", hub.name),
                azure.delete_identity(hub).await.map_err(Failure::from),
            );
        }
        note("the device in the directory", self.remove_mapping().await);
        remains
    }

    async fn remove_migrations(&self) -> Result<(), Failure> {
        for migration in read::migrations(&self.client, v1::ListMigrationsRequest::default()).await? {
            if migration.display_name == self.name && migration.population <= 1 {
                self.remove_migration(&migration.name).await?;
            }
        }
        Ok(())
    }

    /// Ends a migration without waiting for its device, and deletes it.
    async fn remove_migration(&self, name: &str) -> Result<(), Failure> {
        let start = Instant::now();
        loop {
            let migration = read::migration(&self.client, name).await?;
            let allows = |verb| migration.next_steps().any(|next| next == verb);
            let action = match () {
                () if has_ended(&migration) => Some(Action::Forget { accept: RiskKinds::ALL.names() }),
                () if allows(MigrationVerb::Cancel) => Some(Action::Cancel),
                () if allows(MigrationVerb::RollBack) => {
                    Some(Action::RollBack(RollbackInput { now: true, ..RollbackInput::default() }))
                }
                () if migration.leaves_stragglers => None,
                () => allows(MigrationVerb::Complete).then_some(Action::Complete { stragglers_max: 1 }),
            };
            let mut failure = Failure::refused(format!("migration {} has not ended", number(name)));
            if let Some(action) = action {
                let context =
                    Context { name: name.to_owned(), reason: REASON.to_owned(), ..Context::default() };
                match action.clone().run(&self.client, context).await {
                    Ok(_) if matches!(action, Action::Forget { .. }) => return Ok(()),
                    Ok(_) => {}
                    Err(error) if error.is_access_denied() => return Err(error.into()),
                    // The leader may have changed the phase since the read.
                    Err(error) => failure = error.into(),
                }
            }
            if !next_poll(start, self.args.time_limit).await {
                return Err(failure);
            }
        }
    }

    /// Waits for a registration in progress, which would create an identity later.
    async fn remove_record(&self) -> Result<(), Failure> {
        let start = Instant::now();
        while let Some(record) = self.azure.record().await? {
            if let Some(other) =
                record.assigned_hub.filter(|host| !self.azure.hubs.iter().any(|hub| hub.is(host)))
            {
                return Err(Failure::refused(format!("the device is at {other}; specify that hub as --to")));
            }
            if record.status != RegistrationStatus::Assigning {
                break;
            }
            if !next_poll(start, self.args.time_limit).await {
                return Err(Failure::refused("DPS is still assigning the device to a hub"));
            }
        }
        Ok(self.azure.delete_record(&IfMatch::Any).await?)
    }

    async fn remove_mapping(&self) -> Result<(), Failure> {
        let (device_id, reason) = (self.name.clone(), REASON.to_owned());
        let how = v1::DriftResolution::Dismiss.into();
        let dismiss = v1::ResolveDriftRequest {
            device_id: device_id.clone(),
            reason: reason.clone(),
            how,
            ..Default::default()
        };
        // Usually there is no drift to dismiss.
        let _ = self.client.resolve_drift(dismiss).await;
        match self.client.remove(v1::RemoveRequest { device_id, reason, ..Default::default() }).await {
            Err(error) if !error.is_not_found() => Err(error.into()),
            _ => Ok(()),
        }
    }
}
