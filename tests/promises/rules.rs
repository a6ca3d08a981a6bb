//! The rules of `berth-core`, mostly as seeded property tests.

mod allocation;
mod balance;
mod changes;
mod evacuations;
mod histories;
mod identity;
mod learn;
mod moves;
mod reconcile;
mod replies;
mod support;
mod topology;
