//! Kills, power cuts, damage and reverted disks must lose no acknowledged write.

pub mod crash;
mod damage;
mod forks;
mod hung_disks;
mod lost_files;
mod power_loss;
mod returning;
mod targeted_kills;
