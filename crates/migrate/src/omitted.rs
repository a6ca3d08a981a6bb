//! Counts the devices that the move of a hub or a tenant has omitted.

pub mod latecomers;
pub mod left_behind;
