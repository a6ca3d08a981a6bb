//! Runs the commands of the guides.

mod walkthroughs;
