//! Makes arbitrary text safe to print on a terminal, and to paste into a shell.

pub mod shell;
pub mod terminal;
