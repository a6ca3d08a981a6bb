//! Reports of apps, and what the apps are told.

mod absence;
mod answers;
mod copies;
mod dps_fallback;
mod offline;
mod repeats;
mod retired;
mod scopes;
mod stamps;
mod waiting;
