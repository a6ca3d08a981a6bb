//! What the status, the diagnoses and the advice say about hubs and devices.

mod advice;
mod blind;
pub mod reachability;
mod refused_credential;
mod trouble;
