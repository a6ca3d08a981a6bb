//! `berth stamp`, `hub`, `scope` and `route`.
//!
//! The commands are generic over [`TopologyObject`], which supplies the help, flags and columns of each kind.
//! The `calls` module supplies the RPCs.

mod allocation;
mod calls;
pub(crate) mod export;
mod flags;
mod hub;
mod route;
mod scope;
mod stamp;
mod state;

use std::fmt::Debug;

use berth_client::{Client, v1};
use berth_json::common::Header;
use clap::{Args, Subcommand};
use serde_json::json;

pub(crate) use self::scope::LINKS_REMOVED;
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, Failure};
use crate::options::GlobalArgs;
use crate::present;
use crate::replaced::SetKind;
use crate::screen::{Format, Screen};
use crate::table::{Cell, Column};
use calls::{ObjectApi, WriteResponse};
use flags::{DeleteArgs, GetArgs, ObjectInput, StampFilterArgs, UpdateArgs};

/// The command-line interface of one kind of object.
#[allow(async_fn_in_trait, reason = "no caller needs a Send bound")]
pub trait TopologyObject: ObjectApi + Debug {
    /// The name of the kind in commands, messages and JSON.
    const NOUN: &'static str;
    /// The name of the key field.
    const KEY: &'static str = "name";
    const UPDATE_HELP: &'static str;
    const DELETE_HELP: &'static str;
    const COLUMNS: &'static [Column<Self::Document>];
    /// The field that an update replaces as a whole, with its path in the mask.
    const SET: Option<(&'static str, SetKind)> = None;

    /// Flags of `list`.
    type List: Args + Debug + Into<StampFilterArgs>;
    /// Flags of `create`.
    type New: Args + Debug + Into<ObjectInput<Self>>;
    /// Flags of `update` that set fields.
    type Fields: Args + Debug + Into<ObjectInput<Self>>;
    /// Subcommands specific to this kind.
    type Extra: Subcommand + Debug;

    /// Returns the object as a place with its state, if its kind has one.
    fn place(&self) -> Option<(v1::set_state_request::Target, v1::AcceptState)> {
        None
    }

    /// Formats the soft and the hard limit, if the object's kind has any.
    fn capacity(_: &Self::Document) -> Option<[Cell; 2]> {
        None
    }

    /// Returns the members of [`Self::SET`] in the stored object, and those that an update with this one leaves.
    fn members(&self, _stored: &Self::Document) -> [Vec<String>; 2] {
        Default::default()
    }

    /// Returns true if the flags let an update drop members of [`Self::SET`].
    fn may_drop(_: &Self::Fields) -> bool {
        false
    }

    /// Adds the stored values that the flags ask to keep.
    async fn keep_stored(_: &Client, _: &mut UpdateArgs<Self::Fields>) -> Result<(), Failure> {
        Ok(())
    }

    async fn run_extra(client: &Client, command: Self::Extra, screen: &mut Screen) -> Result<(), Failure>;
}

/// Subcommands for one kind of topology object.
#[derive(Debug, Args)]
pub struct ObjectArgs<K: TopologyObject> {
    #[command(subcommand)]
    command: ObjectCommand<K>,
}

#[derive(Debug, Subcommand)]
enum ObjectCommand<K: TopologyObject> {
    #[command(about = format!("List {}s by {}", K::NOUN, K::KEY))]
    List(K::List),
    #[command(about = format!("Show a {}", K::NOUN))]
    Get(GetArgs),
    #[command(about = format!("Create a {}", K::NOUN))]
    Create(K::New),
    #[command(about = K::UPDATE_HELP)]
    Update(UpdateArgs<K::Fields>),
    #[command(about = K::DELETE_HELP)]
    Delete(DeleteArgs),
    #[command(flatten)]
    Extra(K::Extra),
}

pub async fn run<K: TopologyObject>(
    common: &GlobalArgs,
    args: ObjectArgs<K>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let client = common.client()?;
    match args.command {
        ObjectCommand::List(list) => {
            screen.print_list(K::COLUMNS, &all_pages::<K>(&client, &list.into()).await?)?;
        }
        ObjectCommand::Get(get) => {
            let object = K::get(&client, get.name, get.read.consistency).await?;
            let mut fields = json!(object);
            if let (Some([soft, hard]), Format::Table) =
                (object.as_ref().and_then(K::capacity), screen.format)
            {
                fields["capacity"] = json!({ "hard": hard, "soft": soft });
            }
            screen.print_object(&fields)?;
        }
        ObjectCommand::Create(new) => {
            let input: ObjectInput<K> = new.into();
            let response = K::create(&client, &input).await?;
            print_result::<K>(input.object.name(), "created", &input.write, response, screen)?;
        }
        ObjectCommand::Update(args) => update::<K>(&client, args, screen).await?,
        ObjectCommand::Delete(DeleteArgs { name, expected, write }) => {
            let response = K::delete(&client, name.clone(), expected.if_revision, &write).await?;
            print_result::<K>(berth_core::secret::redact(&name), "deleted", &write, response, screen)?;
        }
        ObjectCommand::Extra(command) => K::run_extra(&client, command, screen).await?,
    }
    Ok(EXIT_DONE)
}

async fn update<K: TopologyObject>(
    client: &Client,
    mut args: UpdateArgs<K::Fields>,
    screen: &mut Screen,
) -> Result<(), Failure> {
    K::keep_stored(client, &mut args).await?;
    let may_drop = K::may_drop(&args.fields);
    let ObjectInput { object, paths, write } = args.fields.into();
    let name = object.name().to_owned();
    let state = object.place().filter(|(_, state)| *state != v1::AcceptState::Unspecified);
    if let Some((_, set)) = K::SET.filter(|(path, _)| paths.contains(path))
        && let Some(stored) = K::get(client, name.clone(), v1::Consistency::default()).await?
    {
        let [before, after] = object.members(&stored);
        set.check(&format!("{} `{name}`", K::NOUN), [&before, &after], may_drop)?;
    }
    let response = K::update(client, object, mask::<K>(paths)?, args.expected.if_revision, &write).await?;
    print_result::<K>(&name, "changed", &write, response, screen)?;
    if let Some((place, state)) = state {
        screen.flush()?;
        allocation::advise(client, &place, state, screen).await;
    }
    Ok(())
}

async fn all_pages<K: ObjectApi>(
    client: &Client,
    list: &StampFilterArgs,
) -> Result<Vec<K::Document>, Failure> {
    let mut rows = Vec::new();
    let mut page_token = String::new();
    loop {
        let (objects, next) = Box::pin(K::list_page(client, list, page_token)).await?;
        rows.extend(objects);
        if next.is_empty() {
            return Ok(rows);
        }
        page_token = next;
    }
}

pub(crate) async fn all_objects<K: ObjectApi>(client: &Client) -> Result<Vec<K::Document>, Failure> {
    all_pages::<K>(client, &crate::options::ReadArgs { consistency: v1::Consistency::default() }.into()).await
}

/// Lists the names of all objects of one kind.
pub(crate) async fn object_names(client: &Client, kind: v1::TopologyKind) -> Result<Vec<String>, Failure> {
    Ok(match kind {
        v1::TopologyKind::Stamp => {
            all_objects::<v1::Stamp>(client).await?.into_iter().map(|stamp| stamp.name).collect()
        }
        v1::TopologyKind::Hub => {
            all_objects::<v1::Hub>(client).await?.into_iter().map(|hub| hub.name).collect()
        }
        v1::TopologyKind::Scope => {
            all_objects::<v1::Scope>(client).await?.into_iter().map(|scope| scope.name).collect()
        }
        _ => all_objects::<v1::Route>(client).await?.into_iter().map(|route| route.key).collect(),
    })
}

pub(crate) async fn delete_object(
    client: &Client,
    kind: v1::TopologyKind,
    name: String,
    reason: &str,
) -> Result<Option<v1::ResponseHeader>, Failure> {
    let write = &WriteArgs { reason: reason.to_owned(), request_id: String::new(), dry_run: false };
    Ok(match kind {
        v1::TopologyKind::Stamp => v1::Stamp::delete(client, name, 0, write).await?.0,
        v1::TopologyKind::Hub => v1::Hub::delete(client, name, 0, write).await?.0,
        v1::TopologyKind::Scope => v1::Scope::delete(client, name, 0, write).await?.0,
        _ => v1::Route::delete(client, name, 0, write).await?.0,
    })
}

/// Builds the update mask. An empty mask is a usage error.
fn mask<K: TopologyObject>(paths: Vec<&'static str>) -> Result<prost_types::FieldMask, Failure> {
    if paths.is_empty() {
        let kind = K::NOUN;
        return Err(Failure::usage(format!(
            "nothing to change; `berth {kind} update --help` lists the fields"
        )));
    }
    Ok(prost_types::FieldMask { paths: paths.into_iter().map(str::to_owned).collect() })
}

/// Prints the outcome of a write. JSON output includes the object unless it was deleted.
fn print_result<K: TopologyObject>(
    name: &str,
    outcome: &str,
    write: &WriteArgs,
    (header, object): WriteResponse<K>,
    screen: &mut Screen,
) -> Result<(), Failure> {
    let kind = K::NOUN;
    let revision = present::revision(header.as_ref());
    let would = if write.dry_run { "would be " } else { "" };
    let object = object.map_or_else(|| json!({ "name": name, "done": outcome }), |object| json!(object));
    screen.print_result(
        &format!("{kind} {name}: {would}{outcome} (revision {revision})"),
        &json!({ kind: object, "dry_run": write.dry_run, "header": Header::of(&header) }),
    )?;
    Ok(())
}
