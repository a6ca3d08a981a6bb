//! Proptest strategies for commands and histories.
//!
//! Most strategies use the *small world*: a few fixed stamps, hubs, scopes and devices, so that commands
//! often interact. Its names include case variants, and device IDs that DPS does not allow, because these
//! cause identity bugs. The `hostile_*` strategies generate any value that the decoders accept.
//!
//! The tests of `berth-core` include this file by path. It may import only `berth_core` and `proptest`.

use berth_core::{
    Assign, Command, Cost, DeviceId, Epoch, EvidenceSource, HubName, HubPatch, Labels, ObjectPatch,
    ObjectPrecondition, ObjectRef, Origin, PlaceState, Precondition, Proposal, RegistrationId, Remove,
    RepairRule, RequestId, Revision, RouteKey, RoutePatch, ScopeName, ScopePatch, StampName, StampPatch,
    Status, Tier, Timestamp, TopologyEdit,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{Index, select};

pub const STAMPS: [&str; 3] = ["alpha", "beta", "Beta"];
pub const HUBS: [&str; 5] = ["h0.example.net", "h1.example.net", "H2.Example.net", "h3.example.net", "h4"];
pub const SCOPES: [&str; 3] = ["0ne001", "0ne002", "0NE001"];
pub const ROUTES: [&str; 3] = ["app.example.net", "APP.example.net", "tenant/7"];
/// Two IDs are case variants, and two are not valid registration IDs.
pub const DEVICES: [&str; 10] = ["d0", "D0", "d1", "d2", "d3", "d4", "d5", "d6.", "d#7", "d8"];
/// Some of these equal a device ID or are a case variant of one.
pub const REGISTRATIONS: [&str; 7] = ["r0", "R0", "d0", "D1", "r1", "R-2", "d8"];
/// Timestamp of the first command, in January 2027.
pub const START_TIME: Timestamp = Timestamp(1_800_000_000_000);
/// Milliseconds between two commands of a history.
const STEP_MS: u64 = 7;

/// A proposal and the timestamp that the leader gave it.
pub type TimedProposal = (Proposal, Timestamp);

/// Generates up to `steps_max` commands after [`small_world`]. Includes retries, and reused, old and future
/// request IDs.
pub fn histories(steps_max: usize) -> impl Strategy<Value = Vec<TimedProposal>> {
    let step = (command(), option::weighted(0.6, request()), option::weighted(0.12, any::<Index>()));
    vec(step, 0..=steps_max).prop_map(|steps| {
        let mut world = small_world();
        // Random writes rarely fill a hub of five devices.
        if let (_, ObjectPatch::Hub(hub)) = &mut world.patches[2] {
            hub.capacity_hard = Some(Some(2));
        }
        let mut history = vec![(anonymous(Command::Topology(world)), START_TIME)];
        for (step_no, (command, request, repeat)) in (1u64..).zip(steps) {
            let now = Timestamp(START_TIME.0 + step_no * STEP_MS);
            let proposal = match repeat {
                Some(index) => index.get(&history).0.clone(),
                None => Proposal { request_id: request.map(|r| r.id(now)), ..anonymous(command) },
            };
            history.push((proposal, now));
        }
        history
    })
}

/// Wraps a command in a proposal without a request ID.
pub fn anonymous(command: Command) -> Proposal {
    let payload_hash = hash(&format!("{command:?}"));
    Proposal { request_id: None, payload_hash, actor: "test".into(), reason: "because".into(), command }
}

/// Creates two stamps, four hubs, two scopes and a route.
pub fn small_world() -> TopologyEdit {
    let mut patches = Vec::new();
    for (index, name) in STAMPS.iter().take(2).enumerate() {
        let mut stamp = StampPatch::new(parsed(name));
        stamp.capacity_hard = Some((index == 0).then_some(9));
        patches.push((ObjectPrecondition::Any, ObjectPatch::Stamp(stamp)));
    }
    for (index, name) in HUBS.iter().take(4).enumerate() {
        let mut hub = HubPatch::new(parsed(name));
        hub.stamp = Some(parsed(STAMPS[index % 2]));
        hub.capacity_soft = Some((index < 2).then_some(2));
        hub.capacity_hard = Some((index < 2).then_some(5));
        patches.push((ObjectPrecondition::Any, ObjectPatch::Hub(hub)));
    }
    for name in SCOPES.iter().take(2) {
        let mut scope = ScopePatch::new(parsed(name));
        scope.linked_hubs = Some(vec![parsed(HUBS[0])]);
        patches.push((ObjectPrecondition::Any, ObjectPatch::Scope(scope)));
    }
    let route = RoutePatch { key: parsed(ROUTES[0]), stamp: Some(parsed(STAMPS[0])) };
    patches.push((ObjectPrecondition::Any, ObjectPatch::Route(route)));
    TopologyEdit { patches, deletes: Vec::new(), prune: false }
}

/// One command over the small world.
pub fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        8 => assign().prop_map(Command::Assign),
        4 => vec(assign(), 0..8).prop_map(Command::BatchAssign),
        3 => remove().prop_map(Command::Remove),
        1 => remove().prop_map(Command::ClearScope),
        1 => vec(remove(), 0..4).prop_map(Command::BatchRemove),
        4 => edit().prop_map(Command::Topology),
    ]
}

/// One assignment over the small world.
pub fn assign() -> impl Strategy<Value = Assign> {
    let identity = (
        named(&DEVICES),
        option::weighted(0.25, named(&SCOPES)),
        option::weighted(0.2, named(&REGISTRATIONS)),
    );
    let values = (
        option::weighted(0.75, named(&HUBS)),
        option::weighted(0.2, status()),
        option::weighted(0.3, labels()),
    );
    assign_from(identity, values, precondition())
}

/// One removal over the small world.
pub fn remove() -> impl Strategy<Value = Remove> {
    (named(&DEVICES), precondition()).prop_map(|(device, precondition)| Remove { device, precondition })
}

/// A topology edit with up to three patches, and sometimes deletions or a prune.
pub fn edit() -> impl Strategy<Value = TopologyEdit> {
    let patches = vec((expect(), patch()), 0..4);
    let deletes = prop_oneof![3 => Just(Vec::new()), 2 => vec((expect(), object()), 1..3)];
    (patches, deletes, prop::bool::weighted(0.05)).prop_map(|(patches, deletes, prune)| TopologyEdit {
        patches,
        deletes,
        prune,
    })
}

/// A set of labels with few keys and values, so that sets repeat.
pub fn labels() -> impl Strategy<Value = Labels> {
    vec((select(&["ring", "site"][..]), select(&["a", "b", "c"][..])), 0..3)
        .prop_map(|pairs| Labels::parse(pairs).unwrap_or_default())
}

/// Any decodable proposal. Most are invalid.
pub fn hostile_proposal() -> impl Strategy<Value = Proposal> {
    let envelope = (option::of(any::<[u8; 16]>()), any::<u128>(), matching(".{0,20}"), matching(".{0,20}"));
    (envelope, hostile_command()).prop_map(|((id, payload_hash, actor, reason), command)| {
        let request_id = id.and_then(|bytes| RequestId::from_bytes(with_uuid_v7_bits(bytes)).ok());
        Proposal { request_id, payload_hash, actor, reason, command }
    })
}

/// Strings that match `pattern`. A literal is a strategy too, but it parses the pattern for every value.
pub fn matching(pattern: &str) -> BoxedStrategy<String> {
    proptest::string::string_regex(pattern).unwrap().boxed()
}

/// Any decodable command.
pub fn hostile_command() -> impl Strategy<Value = Command> {
    let batch = prop_oneof![
        9 => vec(hostile_assign(), 0..40),
        1 => (hostile_assign(), 9_990usize..10_010).prop_map(|(one, count)| vec![one; count]),
    ];
    prop_oneof![
        hostile_assign().prop_map(Command::Assign),
        batch.prop_map(Command::BatchAssign),
        (hostile_device(), hostile_precondition())
            .prop_map(|(device, precondition)| Command::Remove(Remove { device, precondition })),
        hostile_edit().prop_map(Command::Topology),
    ]
}

fn hostile_assign() -> impl Strategy<Value = Assign> {
    let identity = (hostile_device(), option::of(hostile_scope()), option::of(hostile_registration()));
    let values = (option::of(hostile_hub()), option::of(status()), option::of(hostile_labels()));
    assign_from(identity, values, hostile_precondition())
}

/// Combines field strategies into assignments with any origin and evidence.
fn assign_from(
    identity: impl Strategy<Value = (DeviceId, Option<ScopeName>, Option<RegistrationId>)>,
    values: impl Strategy<Value = (Option<HubName>, Option<Status>, Option<Labels>)>,
    precondition: impl Strategy<Value = Precondition>,
) -> impl Strategy<Value = Assign> {
    let metadata = (precondition, origin(), evidence());
    (identity, values, metadata).prop_map(
        |((device, scope, registration), (hub, status, labels), (precondition, origin, evidence))| Assign {
            device,
            hub,
            status,
            labels,
            merge_labels: false,
            provenance: None,
            scope,
            registration,
            precondition,
            origin,
            evidence,
        },
    )
}

fn hostile_edit() -> impl Strategy<Value = TopologyEdit> {
    let stamp = stamp_fields(hostile_limit(), "\\PC{0,12}", any::<[u64; 2]>(), hostile_labels());
    let hub = hub_fields(hostile_stamp(), hostile_limit(), any::<u32>());
    let scope = scope_fields(hostile_hub(), "\\PC{0,12}", any::<u8>());
    let patch = patch_from(
        (hostile_stamp(), stamp),
        (hostile_hub(), hub),
        (hostile_scope(), scope),
        (hostile_route(), option::of(hostile_stamp())),
    );
    let object = object_from(hostile_stamp(), hostile_hub(), hostile_scope(), hostile_route());
    let expect = || prop_oneof![expect(), any::<u64>().prop_map(|r| ObjectPrecondition::At(Revision(r)))];
    (vec((expect(), patch), 0..20), vec((expect(), object), 0..10), any::<bool>())
        .prop_map(|(patches, deletes, prune)| TopologyEdit { patches, deletes, prune })
}

/// Half of the names exist, so that commands get past the first check.
fn hostile_device() -> impl Strategy<Value = DeviceId> {
    prop_oneof![
        named(&DEVICES),
        matching("[A-Za-z0-9.+%_#*?!(),=@$':;-]{1,128}").prop_filter_map("legal", |t| t.parse().ok())
    ]
}

fn hostile_registration() -> impl Strategy<Value = RegistrationId> {
    prop_oneof![
        named(&REGISTRATIONS),
        matching("[A-Za-z0-9._:-]{0,127}[A-Za-z0-9-]").prop_filter_map("legal", |t| t.parse().ok())
    ]
}

fn hostile_hub() -> impl Strategy<Value = HubName> {
    prop_oneof![
        named(&HUBS),
        matching("[A-Za-z0-9]{1,60}(\\.[a-z0-9]{1,30}){0,2}").prop_filter_map("legal", |t| t.parse().ok())
    ]
}

fn hostile_stamp() -> impl Strategy<Value = StampName> {
    prop_oneof![named(&STAMPS), matching("[A-Za-z0-9._-]{1,63}").prop_filter_map("legal", |t| t.parse().ok())]
}

fn hostile_scope() -> impl Strategy<Value = ScopeName> {
    prop_oneof![named(&SCOPES), matching("[A-Za-z0-9]{1,32}").prop_filter_map("legal", |t| t.parse().ok())]
}

fn hostile_route() -> impl Strategy<Value = RouteKey> {
    prop_oneof![
        named(&ROUTES),
        matching("[!#-&(-;=?-\\[\\]_a-z~]{1,253}").prop_filter_map("legal", |t| t.parse().ok())
    ]
}

fn hostile_labels() -> impl Strategy<Value = Labels> {
    vec((matching("[a-z0-9._/-]{1,63}"), matching("[^\\pC]{0,15}")), 0..8)
        .prop_map(|pairs| Labels::parse(pairs).unwrap_or_default())
}

fn hostile_limit() -> impl Strategy<Value = u64> + Clone {
    prop_oneof![Just(0), Just(1), Just(u64::MAX), Just(u64::MAX - 1), any::<u64>()]
}

fn hostile_precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![precondition(), any::<u64>().prop_map(|e| Precondition::Epoch(Epoch(e)))]
}

/// A request ID whose time is relative to the leader's clock.
#[derive(Debug, Clone, Copy)]
struct RequestIdSpec {
    offset_ms: i64,
    random_byte: u8,
}

impl RequestIdSpec {
    fn id(self, now: Timestamp) -> RequestId {
        request_id(Timestamp(now.0.saturating_add_signed(self.offset_ms)), self.random_byte)
    }
}

fn request() -> impl Strategy<Value = RequestIdSpec> {
    // Mostly current, sometimes too far in the future, and sometimes old.
    let offset =
        prop_oneof![12 => -60i64..60, 1 => 9_900i64..10_100, 1 => 20_000i64..9_000_000, 1 => -90_000i64..-60];
    (offset, 0u8..3).prop_map(|(offset_ms, random_byte)| RequestIdSpec { offset_ms, random_byte })
}

/// Returns a UUIDv7 for `time`, filled with `random_byte`.
pub fn request_id(time: Timestamp, random_byte: u8) -> RequestId {
    let mut bytes = [random_byte; 16];
    bytes[..6].copy_from_slice(&time.0.to_be_bytes()[2..]);
    RequestId::from_bytes(with_uuid_v7_bits(bytes))
        .unwrap_or_else(|error| panic_invalid_id(&error.to_string()))
}

fn with_uuid_v7_bits(mut bytes: [u8; 16]) -> [u8; 16] {
    bytes[6] = 0x70 | bytes[6] & 0x0f;
    bytes[8] = 0x80 | bytes[8] & 0x3f;
    bytes
}

fn patch() -> impl Strategy<Value = ObjectPatch> {
    let costs = any::<[u8; 2]>().prop_map(|c| c.map(u64::from));
    patch_from(
        (named(&STAMPS), stamp_fields(0u64..12, "(https://app/)?", costs, labels())),
        (named(&HUBS), hub_fields(named(&STAMPS), 0u64..8, 0u32..210)),
        (named(&SCOPES), scope_fields(named(&HUBS), "(dps.example.net)?", 0u8..110)),
        (named(&ROUTES), option::weighted(0.8, named(&STAMPS))),
    )
}

/// Combines name and field strategies into patches.
fn patch_from(
    stamp: impl Strategy<Value = (StampName, StampPatch)>,
    hub: impl Strategy<Value = (HubName, HubPatch)>,
    scope: impl Strategy<Value = (ScopeName, ScopePatch)>,
    route: impl Strategy<Value = (RouteKey, Option<StampName>)>,
) -> impl Strategy<Value = ObjectPatch> {
    prop_oneof![
        stamp.prop_map(|(name, fields)| ObjectPatch::Stamp(StampPatch { name, ..fields })),
        hub.prop_map(|(name, fields)| ObjectPatch::Hub(HubPatch { name, ..fields })),
        scope.prop_map(|(name, fields)| ObjectPatch::Scope(ScopePatch { name, ..fields })),
        route.prop_map(|(key, stamp)| ObjectPatch::Route(RoutePatch { key, stamp })),
    ]
}

fn stamp_fields(
    limit: impl Strategy<Value = u64> + Clone,
    text: &'static str,
    cost: impl Strategy<Value = [u64; 2]>,
    labels: impl Strategy<Value = Labels>,
) -> impl Strategy<Value = StampPatch> {
    let cost =
        (select(&["", "EUR", "euro"][..]), cost).prop_map(|(currency, [fixed_micros, per_device_micros])| {
            Cost { currency: currency.to_owned(), fixed_micros, per_device_micros }
        });
    let limits = (limit_patch(limit.clone()), limit_patch(limit));
    (
        option::of(place_state()),
        option::of(labels),
        limits,
        option::weighted(0.2, text),
        option::weighted(0.2, cost),
    )
        .prop_map(|(state, labels, (capacity_soft, capacity_hard), app_endpoint, cost)| StampPatch {
            state,
            labels,
            capacity_soft,
            capacity_hard,
            app_endpoint,
            cost,
            ..StampPatch::new(parsed(STAMPS[0]))
        })
}

fn hub_fields(
    stamp: impl Strategy<Value = StampName>,
    limit: impl Strategy<Value = u64> + Clone,
    units: impl Strategy<Value = u32>,
) -> impl Strategy<Value = HubPatch> {
    let limits = (limit_patch(limit.clone()), limit_patch(limit));
    let scale = (option::weighted(0.2, select(Tier::ALL)), option::weighted(0.2, units));
    (option::weighted(0.5, stamp), option::of(place_state()), limits, scale).prop_map(
        |(stamp, state, (capacity_soft, capacity_hard), (tier, units))| HubPatch {
            stamp,
            state,
            capacity_soft,
            capacity_hard,
            tier,
            units,
            ..HubPatch::new(parsed(HUBS[0]))
        },
    )
}

fn scope_fields(
    hub: impl Strategy<Value = HubName>,
    text: &'static str,
    percent: impl Strategy<Value = u8>,
) -> impl Strategy<Value = ScopePatch> {
    let texts = (option::weighted(0.2, text), option::weighted(0.2, text));
    let rest = (option::weighted(0.2, percent), option::of(repair()), option::of(any::<bool>()));
    (texts, option::of(vec(hub, 0..4)), rest).prop_map(
        |((service_host, credential_ref), linked_hubs, (budget_percent, repair, read_through))| ScopePatch {
            service_host,
            credential_ref,
            linked_hubs,
            budget_percent,
            repair,
            read_through,
            ..ScopePatch::new(parsed(SCOPES[0]))
        },
    )
}

fn object() -> impl Strategy<Value = ObjectRef> {
    object_from(named(&STAMPS), named(&HUBS), named(&SCOPES), named(&ROUTES))
}

fn object_from(
    stamp: impl Strategy<Value = StampName>,
    hub: impl Strategy<Value = HubName>,
    scope: impl Strategy<Value = ScopeName>,
    route: impl Strategy<Value = RouteKey>,
) -> impl Strategy<Value = ObjectRef> {
    prop_oneof![
        stamp.prop_map(ObjectRef::Stamp),
        hub.prop_map(ObjectRef::Hub),
        scope.prop_map(ObjectRef::Scope),
        route.prop_map(ObjectRef::Route),
    ]
}

fn expect() -> impl Strategy<Value = ObjectPrecondition> {
    prop_oneof![
        10 => Just(ObjectPrecondition::Any),
        1 => Just(ObjectPrecondition::Absent),
        1 => Just(ObjectPrecondition::Present),
        1 => (0u64..40).prop_map(|r| ObjectPrecondition::At(Revision(r))),
    ]
}

/// Keeps, clears or sets a limit.
fn limit_patch(limit: impl Strategy<Value = u64>) -> impl Strategy<Value = Option<Option<u64>>> {
    option::weighted(0.3, option::weighted(0.7, limit))
}

fn precondition() -> impl Strategy<Value = Precondition> {
    prop_oneof![
        8 => Just(Precondition::None),
        2 => Just(Precondition::Absent),
        2 => (1u64..30).prop_map(|e| Precondition::Epoch(Epoch(e))),
        1 => (1u64..30).prop_map(|revision| Precondition::UnchangedSince(Revision(revision))),
    ]
}

fn place_state() -> impl Strategy<Value = PlaceState> {
    prop_oneof![4 => Just(PlaceState::Active), 3 => select(PlaceState::ALL)]
}

fn status() -> impl Strategy<Value = Status> {
    select(Status::ALL)
}

fn origin() -> impl Strategy<Value = Origin> {
    select(Origin::ALL)
}

fn evidence() -> impl Strategy<Value = EvidenceSource> {
    select(EvidenceSource::ALL)
}

fn repair() -> impl Strategy<Value = RepairRule> {
    prop_oneof![Just(RepairRule::Adopt), Just(RepairRule::Enforce)]
}

/// Selects one of `texts` and parses it.
pub fn named<T: std::str::FromStr + Clone + std::fmt::Debug>(
    texts: &'static [&'static str],
) -> impl Strategy<Value = T> + Clone {
    select(texts).prop_filter_map("a legal name", |text| text.parse().ok())
}

fn parsed<T: std::str::FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic_invalid_id(text))
}

#[allow(clippy::panic, reason = "an invalid constant is a bug in this file")]
fn panic_invalid_id(text: &str) -> ! {
    panic!("`{text}` is not a legal identifier")
}

/// A plain 128-bit FNV-1a: equal commands get equal payload hashes.
fn hash(text: &str) -> u128 {
    text.bytes().fold(0x6c62_272e_07bb_0142_62b8_2175_6295_c58d, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(0x0000_0000_0100_0000_0000_0000_0000_013b)
    })
}
