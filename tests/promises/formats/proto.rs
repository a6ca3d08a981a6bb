//! Tests of `berth-proto`. They are in this package so that they compile without optimization.

mod convert;
mod disk;
mod error;
mod method;
mod token;
