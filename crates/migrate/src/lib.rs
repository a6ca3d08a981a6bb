//! The leader tasks that carry out migrations.
//!
//! [`Migrator`] starts them for each term. `worker` runs the state machine in [`berth_core::member_check`] for each
//! member, which takes this path:
//!
//! ```text
//! plan     survey
//! start    stage → driver → worker
//! read     member (the enrollment, and the twins at both hubs), member/groups, member/hubs
//! write    the member is recorded as instructed → berth_reconcile::Enrollments
//! nudge    nudge, nudge/disconnect
//! wait     worker/watch → member/signs
//! arrive   member → berth_reconcile::Verifier → driver
//! connect  arrivals/canaries
//! always   arrivals/uninstructed
//! later    arrivals/stragglers, twins
//! ```
//!
//! The code uses the terms of the manual, and these:
//!
//! | Term | Meaning |
//! |---|---|
//! | Hop | One device's way from the hub that it leaves to its destination. A rollback swaps the two. |
//! | Sign | A cheap hint that a device has moved, such as a row of a hub's query. It only causes a read of DPS. |
//! | Look | One search for the signs of a migration's devices |
//! | Turn | A scheduled check of a device without a sign. Between its turns, the device *rests*. |
//! | Marker | The status reason that a disconnect writes into the identity that it disables |
//!
//! The modules are layers, from the bottom to the top:
//!
//! | Module | Purpose |
//! |---|---|
//! | `members`, `stage` | Read and commit members, and add them to a migration |
//! | `polls` | The DPS budget for devices that show no sign |
//! | `revoked` | Finds the revoked members, for which nothing waits |
//! | `status` | Why members wait, which quota limits them, and whether a rollback is idle |
//! | `groups` | Counts the devices of enrollment groups, and tells the operator how to point them |
//! | `member` | Performs the reads that the state machine requests |
//! | `twins` | Restores the twins at a lost hub, and closes a member at both hubs if it is closed at one |
//! | `split_groups` | Finds the enrollment groups that will undo a move |
//! | `nudge` | Asks a device to register again. A disconnect leaves a marker in the identity, so any leader can release it. |
//! | `arrivals` | Follows uninstructed members, stragglers and members without DPS, and checks that canaries connect |
//! | `omitted` | Counts the devices that the move of a hub or a tenant has omitted |
//! | `moves`, `survey`, `switches`, `verdict` | `moves` builds the parts above for one term. The others use them to find the risks of a plan and of a group's command, to check the target and DPS before a cut-over switches a wave, and to decide whether a move is blocked. |
//! | `traffic` | Switches Traffic Manager endpoints |
//! | `driver`, `worker` | Advance each migration through its phases, and move its members |
//! | `migrator` | The entry point |
//!
//! Seven schedules watch a device. None of them polls a retired member.
//!
//! | Schedule | Devices | Interval | Budget | After a failed read |
//! |---|---|---|---|---|
//! | Recent queries (`worker/watch`) | Members that were just redirected or nudged | 3 s, for a minute | The destination's queries | The polling pass takes over |
//! | Polling pass (`worker/mover`) | All members that wait | 5 s, doubling to 2 min | The destination's queries | For 30 s, it reads DPS for members that have rested |
//! | Turns (`worker/mover`) | The same | An eighth of the time since the last change, up to 70 min | The polls' share of DPS | The member stays due |
//! | `arrivals/uninstructed` | Members of groups, and stragglers | 10 s, doubling to 45 min; 2 min while a group allows the target | Pages of DPS or hub queries, whichever is faster. Ended migrations share their queries, and give way. | It repeats a page, and leaves a query's devices to their turns |
//! | `arrivals/stragglers` | Former members, absent members, and devices at another hub | 30 s, doubling to an hour; up to a day if `uninstructed` sees arrivals | The polls' share of DPS | The device waits for its next turn |
//! | `arrivals/without_dps` | Members of a handover that have no DPS | 5 s, doubling to 1 min | The destination's queries, and twin reads at both hubs | The next pass repeats it |
//! | `arrivals/canaries` | Sampled members that have arrived | An eighth of the time since the arrival, from 1 s to 10 min | The target's twin reads | The hold stays; only three refusals drop the canary |
//!
//! All progress is in the directory. The tasks hold only caches, cursors and timers, so a new leader just starts over.
//!
//! Each leader starts polling at a different position, so frequent failovers do not starve the end of the list. Traffic
//! Manager writes have no ETag, so `traffic` records the old value first.
//!
//! Only an evacuation takes members from another migration. Abort rules do not count these as failures, because a
//! rollback could send other devices back to the lost hub.
//!
//! **After a migration, a device's enrollment names the directory's hub, or the device is listed as drift.** Three
//! parts keep this rule:
//!
//! - A rollback keeps a member until its enrollment is restored and DPS shows it at the source.
//! - `stragglers` checks the stragglers and the members that another write has moved or removed. Their outcomes
//!   are replicated, so each leader lists them again.
//! - A restore pauses the migrations, and its sweep marks the members that were instructed after the backup
//!   (`reconcile/sweep/restored`).
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod arrivals;
mod driver;
mod groups;
mod member;
mod members;
mod migrator;
mod moves;
mod nudge;
mod omitted;
mod polls;
mod revoked;
mod split_groups;
mod stage;
mod status;
mod survey;
mod switches;
mod traffic;
mod twins;
mod verdict;
mod worker;

pub use groups::pointing::name_groups;
pub use members::chunk_members;
pub use migrator::{Migrator, MoveProblems};
pub use revoked::WithoutRevoked;
pub use stage::{Stager, StagingError, StagingOrder};
pub use survey::sample::sample_members;
pub use traffic::arm::ArmClient;
pub use twins::census::twin_fate;
pub use verdict::Verdict;
