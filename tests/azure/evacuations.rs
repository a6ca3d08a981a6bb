//! Evacuations of a hub that works, is lost, or returns.

mod beside_sweeps;
mod costs;
mod floods;
mod guards;
mod lockouts;
mod lost_source;
mod members;
mod restoration_pace;
mod returned_hub;
mod revocations;
mod status;
mod stranded;
mod takeovers;
mod traffic_manager;
mod twins;
