//! Acknowledged writes must survive crashes, power loss and disk errors.

pub mod damage;
mod disk_faults;
mod disk_room;
pub mod ext4;
mod hanging_disks;
mod kill_audited;
pub mod kill_writes;
mod manifest;
mod power_loss;
mod resuming;
mod torn_logs;
