//! The status, the diagnoses and the advice for hubs and devices.

mod advice;
mod blind;
pub mod reachability;
mod refused_credential;
mod retired;
mod trouble;
