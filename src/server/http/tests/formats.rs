//! Pins what this crate sends to other nodes, or stores as ordinary keys.

use kvs_schema::Schema;

use crate::http::relay::{REQUEST_HEADERS, RequestHead, ResponseHead};
use crate::ops::consul::ConsulSession;
use kvs_client::api::manifest::{FileList, FollowerReport, ListedFile, ManifestHead, list_hash};
use kvs_core::model::Key;

#[test]
fn the_schema_is_pinned() {
    let file = (Key::parse("a/b").unwrap(), ListedFile("0".repeat(32), true));
    let mut schema = Schema::default();
    for name in REQUEST_HEADERS {
        schema.value("header that a site forwards", name);
    }
    schema
        .json::<ConsulSession>()
        .json::<FollowerReport>()
        .json::<ListedFile>()
        .json::<ManifestHead>()
        .json::<RequestHead>()
        .json::<ResponseHead>()
        .value("hash of a manifest", list_hash(&FileList::from([file])))
        .check("server");
}
