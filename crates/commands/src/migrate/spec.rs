//! Flags that specify a new migration, for `berth migrate plan` and `berth migrate create`.

use berth_client::{Client, v1};
use berth_json::migration::Place;
use berth_json::names::Name;
use berth_json::parse;
use berth_ops::spec::{Invalid, SelectorInput, SpecInput, TrafficInput};
use clap::{ArgGroup, Args};

use super::consent::AcceptArgs;
use super::evacuate::resolve_place;
use super::ids::{IdArgs, IdList};
use super::ramp::{PACE, RampArgs};
use super::traffic;
use crate::failure::Failure;
use crate::screen::Screen;

const SELECTION: &str = "Device selectors";
const TARGET: &str = "Target and mode";
const TRAFFIC: &str = "Routes and traffic";

/// Specification of a migration.
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("population").required(true).multiple(true)
        .args(["ids", "ids_file", "from", "scope", "labels", "status", "percent", "all"])),
    group(ArgGroup::new("selector").multiple(true).conflicts_with_all(["ids", "ids_file"])
        .args(["from", "scope", "labels", "status", "percent", "all", "cordon_source"]))
)]
pub(super) struct SpecArgs {
    #[command(flatten)]
    listed: IdArgs,
    #[command(flatten)]
    selector: SelectorArgs,
    /// Target hub, or a stamp whose hubs with free capacity take the members
    #[arg(long, value_name = "HUB|STAMP", help_heading = TARGET)]
    to: String,
    /// Switch all mappings of a wave atomically, then update the enrollments. The default is a handover,
    /// which switches each mapping when its device arrives
    #[arg(long, help_heading = TARGET)]
    cut_over: bool,
    #[command(flatten)]
    pub(super) ramp: RampArgs,
    /// Wave size: a device count, a percentage such as 5%, or rest; repeat for each wave
    #[arg(long = "wave", value_name = "SIZE", value_parser = checked(parse::wave), help_heading = PACE)]
    waves: Vec<String>,
    /// Route to switch to the target stamp with the last cut-over wave, or when a handover completes
    /// (repeatable)
    #[arg(long = "route", value_name = "KEY", help_heading = TRAFFIC)]
    routes: Vec<String>,
    #[arg(long = "traffic", value_name = "ENDPOINT=CHANGE", help = traffic::HELP, value_parser = traffic::parse_step, help_heading = TRAFFIC)]
    traffic: Vec<TrafficInput>,
    /// Cordon the source hub or stamp when the migration is created
    #[arg(long, help_heading = TARGET)]
    cordon_source: bool,
    /// Reserve capacity beyond the target's hard limit
    #[arg(long, help_heading = TARGET)]
    overcommit: bool,
    /// Let the leader stage, start and complete the migration; implies --accept-no-lever. A completed
    /// migration cannot be rolled back
    #[arg(long, help_heading = PACE)]
    automatic: bool,
    #[command(flatten)]
    accept: AcceptArgs,
}

#[derive(Debug, Args)]
struct SelectorArgs {
    /// Select devices on this hub or stamp
    #[arg(long, value_name = "HUB|STAMP", help_heading = SELECTION)]
    from: Option<String>,
    /// Select devices in this scope
    #[arg(long, help_heading = SELECTION)]
    scope: Option<String>,
    /// Select devices with this label (repeatable; all must match)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = crate::parse::label, help_heading = SELECTION)]
    labels: Vec<(String, String)>,
    /// Select devices with this status
    #[arg(long, value_parser = crate::parse::status, help_heading = SELECTION)]
    status: Option<v1::MappingStatus>,
    /// Select a deterministic sample of the matching devices, such as 5% or 0.25%
    #[arg(long, value_name = "PERCENT", value_parser = checked(parse::percent), help_heading = SELECTION)]
    percent: Option<String>,
    /// Select all devices; required if there is no other selector
    #[arg(long, help_heading = SELECTION)]
    all: bool,
}

impl SpecArgs {
    /// Returns the specification and the listed devices, if any.
    pub(super) async fn into_spec(
        self,
        client: &Client,
        screen: &mut Screen,
    ) -> Result<(v1::MigrationSpec, Option<IdList>), Failure> {
        let source = match &self.selector.from {
            Some(name) => Some(resolve_place(client, name).await?),
            None => None,
        };
        let listed = self.listed.into_list(screen)?;
        let spec = SpecInput {
            mode: self.cut_over.then(|| Name::new(v1::MigrationMode::CutOver.into())),
            listed: listed.is_some(),
            selector: listed.is_none().then(|| self.selector.into_input(source)).transpose()?,
            target: resolve_place(client, &self.to).await?,
            waves: self.waves,
            routes: self.routes,
            traffic: self.traffic,
            cordon_source: self.cordon_source,
            overcommit: self.overcommit,
            automatic: self.automatic,
            source_lost: false,
            accept: self.accept.names(),
            ramp: self.ramp.into_input()?,
        };
        Ok((spec.into_message()?, listed))
    }
}

impl SelectorArgs {
    fn into_input(self, source: Option<Place>) -> Result<SelectorInput, Failure> {
        let (hub, stamp) = match source {
            Some(Place::Hub(hub)) => (Some(hub), None),
            Some(Place::Stamp(stamp)) => (None, Some(stamp)),
            None => (None, None),
        };
        let filter = SelectorInput {
            hub,
            stamp,
            scope: self.scope,
            labels: self.labels.into_iter().collect(),
            status: self.status.map(|status| Name::new(status.into())),
            ..SelectorInput::default()
        };
        match (filter != SelectorInput::default(), self.all) {
            (false, false) => Err(Failure::usage(
                "--percent alone samples all devices; confirm with --all, or add --from, --scope, \
                 --label or --status",
            )),
            (true, true) => Err(Failure::usage(
                "--all selects every device and cannot be combined with a filter; remove one of them",
            )),
            _ => Ok(SelectorInput { percent: self.percent, everything: self.all, ..filter }),
        }
    }
}

/// Makes a flag's parser that keeps the text. A malformed value then fails before the command connects.
pub(super) fn checked<T>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<String, String> + Clone {
    move |text| parse(text).map(|_| text.to_owned())
}

impl From<Invalid> for Failure {
    fn from(Invalid { field, problem }: Invalid) -> Self {
        let flag = if field == "waves" { "wave" } else { field.rsplit('.').next().unwrap_or(field) };
        Self::usage(format!("--{} {problem}", flag.replace('_', "-")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_wave_is_appended_once() {
        let read = |texts: &[&str]| {
            let spec = serde_json::json!({ "listed": true, "target": { "hub": "h" }, "waves": texts });
            serde_json::from_value::<SpecInput>(spec).unwrap().into_message().map_err(Failure::from)
        };
        let waves = |texts: &[&str]| read(texts).unwrap().waves;
        assert_eq!(waves(&["100", "5%"]), waves(&["100", "5%", "rest"]));
        assert_eq!(waves(&["100", "5%"]).len(), 3);
        assert_eq!(waves(&[]), [], "the cluster defaults to a single wave");
        assert!(read(&["rest", "5%"]).unwrap_err().message.contains("--wave rest"));
    }
}
