//! Evacuations on real nodes, and the copy to a standby.

mod lost_source;
mod outage;
mod standby;
mod status;
