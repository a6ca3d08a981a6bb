//! Reports of apps, and what the apps are told.

mod absence;
mod answers;
mod backlog;
mod clearance;
mod copies;
mod departures;
mod dps_fallback;
mod group_pages;
mod mass_moves;
mod offline;
mod operator_budget;
mod read_through;
mod repeats;
mod retired;
mod scopes;
mod stamps;
mod waiting;
