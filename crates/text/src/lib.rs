//! Makes arbitrary text safe to print on a terminal, and to paste into a shell.

mod names;
pub mod shell;
pub mod terminal;
