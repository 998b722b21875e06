//! Acknowledged writes must survive crashes, power loss and disk errors. `support::load` and
//! `mixed_load` generate the writes and track the expected state.

pub mod damage;
mod disk_faults;
mod disk_room;
mod kill_audited;
mod kill_mixed;
pub mod kill_writes;
mod mixed_load;
mod power_loss;
