//! Replaces `base2histogram` 0.2 with 0.1, through the workspace's `[patch]` section.
//!
//! openraft and raft-log keep latency histograms. Version 0.2 builds 26 MB of tables for 16 bucket widths on
//! first use, but they use only one width. Remove this crate once a release builds each table on demand.

pub use previous::{AsciiChart, Histogram, PercentileStats};
