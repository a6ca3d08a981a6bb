//! The generated pages of the manual, and its first commands.

mod first_steps;
mod reference;
