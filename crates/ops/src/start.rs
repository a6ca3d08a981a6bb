//! Starts a move. The command line, the HTTP API and the console all plan and create it here.

use std::num::NonZeroU32;

use berth_core::risk::RiskKinds;
use berth_json::migration::done;
use berth_json::plan::{ENROLLMENTS_MAX, evacuation_spec};
use berth_proto::method::Caller;
use berth_proto::nudge::nudge_from;
use berth_proto::v1;

use crate::action::{NudgeInput, Outcome};
use crate::review::Planner;

#[derive(Debug, Clone)]
pub struct NewMove {
    pub request: Request,
    pub disconnect: Option<Disconnect>,
}

#[derive(Debug, Clone)]
pub enum Request {
    Create(Box<v1::CreateMigrationRequest>),
    Evacuate(Box<v1::EvacuateRequest>),
}

#[derive(Debug)]
pub enum StartError<E> {
    Call(E),
    /// The options cannot be used. Nothing has changed.
    Refused(String),
}

impl<E> From<E> for StartError<E> {
    fn from(error: E) -> Self {
        Self::Call(error)
    }
}

impl NewMove {
    pub fn spec(&self) -> v1::MigrationSpec {
        let mut spec = match &self.request {
            Request::Create(request) => request.spec.clone().unwrap_or_default(),
            Request::Evacuate(request) => evacuation_spec(request),
        };
        if let Some(disconnect) = self.disconnect {
            disconnect.add_to(&mut spec.ramp);
        }
        spec
    }

    /// Adds the kinds that a person has accepted. A yes to an evacuation stores none, because its rollback would keep them.
    pub fn accept(&mut self, kinds: RiskKinds) {
        if let Request::Create(request) = &mut self.request {
            request.spec.get_or_insert_default().accept.extend(kinds.names());
        }
    }

    /// Requests the plan for [`Review::of_plan`](crate::review::Review::of_plan).
    pub async fn plan<P: Planner>(&self, planner: &P) -> Result<v1::PlanMigrationResponse, P::Error> {
        let start = v1::PlanMigrationStart {
            spec: Some(self.spec()),
            enrollments_max: ENROLLMENTS_MAX,
            ..Default::default()
        };
        planner.plan(start).await
    }

    /// Creates the migration with its nudge.
    pub async fn create<C: Caller>(
        &self,
        caller: &C,
        dry_run: bool,
    ) -> Result<Outcome, StartError<C::Error>> {
        self.check_options()?;
        Ok(match self.request.clone() {
            Request::Create(mut request) => {
                if let Some(disconnect) = self.disconnect {
                    disconnect.add_to(&mut request.spec.get_or_insert_default().ramp);
                }
                let response =
                    caller.call(v1::CreateMigrationRequest { validate_only: dry_run, ..*request }).await?;
                Outcome { done: done::CREATED.into(), header: response.header, migration: response.migration }
            }
            Request::Evacuate(mut request) => {
                request.disconnect_seconds = self.disconnect.map_or(0, |disconnect| disconnect.0.get());
                let response =
                    caller.call(v1::EvacuateRequest { validate_only: dry_run, ..*request }).await?;
                Outcome {
                    done: done::EVACUATING.into(),
                    header: response.header,
                    migration: response.migration,
                }
            }
        })
    }

    /// Refuses options that would fail after the creation.
    pub fn check_options<E>(&self) -> Result<(), StartError<E>> {
        let Some(disconnect) = self.disconnect else { return Ok(()) };
        let spec = self.spec();
        let has_nudge =
            spec.ramp.is_some_and(|ramp| !ramp.nudge_method.is_empty() || !ramp.nudge_property.is_empty());
        if has_nudge || spec.source_lost {
            return Err(StartError::Refused(
                "a disconnect cannot be combined with another nudge or a lost source; remove one".to_owned(),
            ));
        }
        disconnect.check()
    }
}

/// The disconnect nudge of a new migration, in seconds.
#[derive(Debug, Clone, Copy)]
pub struct Disconnect(pub NonZeroU32);

impl Disconnect {
    pub fn add_to(self, ramp: &mut Option<v1::MigrationRamp>) {
        ramp.get_or_insert_default().disconnect_seconds = self.0.get();
    }

    pub fn flag(self) -> String {
        format!("--disconnect {}s", self.0)
    }

    /// Fails before a migration is created that could not get the nudge.
    pub fn check<E>(self) -> Result<(), StartError<E>> {
        let input = NudgeInput { disconnect_seconds: Some(self.0), ..NudgeInput::default() };
        nudge_from(input.into_message()).map(drop).map_err(|error| StartError::Refused(error.to_string()))
    }
}
