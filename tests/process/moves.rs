//! Handovers, cut-overs and balances on real nodes, mostly while leaders are killed.

mod balance;
pub mod cut_overs;
pub mod groups;
pub mod handover;
pub mod outage;
pub mod progress;
