//! `kvs apply`, `kvs follow` and `kvs rollout`.

mod apply;
mod faults;
mod follow;
mod health;
mod ignored;
mod overlay;
mod releases;
mod rollback;
mod rollout;
mod sentinel;
mod statuses;
mod tills;
