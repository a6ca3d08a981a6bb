//! End-to-end tests with real processes, TCP and disks.
//!
//! | Module | Scenario |
//! |---|---|
//! | `crash` | Repeated kills under load |
//! | `targeted_kills` | Kills during a checkpoint, startup or snapshot install |
//! | `power_loss` | Loss of unsynced writes on all nodes at once |
//! | `faults` | Pauses and graceful restarts under load |
//! | `network` | Partitions and slow links |
//! | `mtu` | Links that drop large packets |
//! | `panics` | Tasks that panic |
//! | `regions` | First steps in a region that is cut off |
//! | `dns` | Changes of leader while DNS fails |
//! | `names` | Names with silent addresses, clients without DNS, and calls that get no connection |
//! | `damage` | Corrupt files |
//! | `backup`, `recover` | Backups, restores and the loss of a majority |
//! | `moves` | Leader kills during cut-overs |
//! | `handover` | Leader kills during migrations against the Azure emulator |
//! | `progress` | What the commands say about devices that have not moved |
//! | `hold` | The Azure hold and the client library after a restore |
//! | `clock_jump` | Clocks that jump ahead and return |
//! | `membership` | Adding, promoting and removing nodes |
//! | `returning` | Reverted disks, empty volumes, new addresses and superseded nodes |
//! | `forks` | A deposed leader with a reverted follower, blocked elections and replicas that differ |
//! | `dev` | `berth dev`: its fleet, its child processes and its clean-up |
//! | `foreign` | Endpoints and advertised addresses that lead to another cluster |
//! | `forwarding` | Calls through a follower |
//! | `proxy` | Commands and routes through nginx, which balances each call |
//! | `roles` | Each RPC with each role, revocation and forwarded callers |
//! | `monitoring` | Problems in the status, the log and the metrics |
//! | `tokens` | Credentials, token issuers and the role file |
//! | `audit` | Audit lines, rotation and a full disk |
//! | `output` | Control characters in output, and printed commands in a shell |
//! | `hung_disks` | Syncs that do not return |
//! | `limits` | Overload from one client |
//! | `stalled_watches` | The memory of unread watches |
//! | `blocking` | Credential files and log pipes that block |
//! | `amqp_frames` | Malformed and oversized AMQP input at the gateway |
//! | `tls` | TLS listeners and peers, renewals and the move from plain to TLS |
//! | `restarts` | Rolling restarts during lookups through the client library |
//! | `stops` | The heir of a stopping leader, and what a stop waits for |
//! | `environment` | Ports in use, full disks and invalid files |
//! | `topology` | Secrets in topology fields, allowed credentials and large topologies |
//! | `doctor` | `berth doctor` against a misconfigured Azure emulator |
//! | `credentials` | The default hub credential, and credential changes without a restart |
//! | `check` | `--check` of a node and a gateway |
//! | `scheduled_backups` | Backups to a folder under leader kills, and to Azurite |
//! | `secure_clients` | The CLI, the client library and the gateway with TLS and tokens |
//! | `agent` | The agent's routes and guards, and the fallbacks of the agent and the gateway |
//! | `certs` | `berth certs`, and certificates from OpenSSL |
//! | `routing`, `cost` | Routing endpoints and the cost report |
//! | `standby` | `deploy/standby-copy`, with a stub for `az` |
//! | `upgrade` | A rolling upgrade from the first release |
//! | `rebuild` | Rebuilding a cluster from its exports |
//! | `walkthroughs` | The commands in docs/getting-started.md and docs/fleet.md |
//!
//! `BERTH_KILLS` sets the number of kills, `BERTH_SEED` repeats the random choices of an earlier run, and
//! `BERTH_BINARY` selects another binary.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their seed and measurements")]

mod apps;
mod backups;
mod cluster;
mod common;
mod durability;
mod evacuations;
mod limits;
mod manual;
mod moves;
mod operations;
mod security;
mod sweeps;
