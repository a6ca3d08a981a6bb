//! Plans migrations, rollbacks and balances, and finds their risks.

mod assess;
mod balance;
pub(crate) mod basis;
mod consent;
pub(crate) mod migration;
pub(crate) mod preflight;
mod risks;
mod rollback;
pub(crate) mod traffic;
