//! The pages of the manual, and the example files in `deploy`.

mod examples;
mod pages;
