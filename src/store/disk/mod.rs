//! The bytes on the disk: the storage engines, the layout of what they hold, and the identity of
//! the node that it belongs to.
//!
//! [`engine`] says what the store needs of an engine; [`rocks`] and [`memory`] are the two there
//! are. [`layout`] is the one place that knows the bytes, with `record_entry` and `front` for those
//! of records and `codec` for what all have in common; [`meta_entries`] has the names in the meta
//! family. Nothing here decides on writes.

mod codec;
mod front;
pub mod identity;
pub mod layout;
pub mod meta_entries;
mod record_entry;
pub mod split;
