//! Sweeps on real nodes.

mod first_load;
