//! `kvs apply`, `kvs follow` and `kvs rollout`.

mod apply;
mod faults;
mod follow;
mod health;
mod overlay;
mod rollout;
mod sentinel;
mod statuses;
mod tills;
