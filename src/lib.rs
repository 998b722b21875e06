//! kvs: a masterless key-value store.
//!
//! New here? `src/TOUR.md` follows a write, a conflict and a delete through the source.
//! `src/DESIGN.md` has the rules that keep the data safe, and the reason for each.
//!
//! # Modules, in reading order
//! - [`model`]: keys, records, versions and the conflict rule.
//! - [`proto`]: the protocols between nodes, as state machines without I/O.
//! - [`store`]: all access to this node's data.
//! - [`certificate`]: creates, loads and reloads TLS certificates.
//! - [`peer`]: framed streams between nodes, over QUIC with mutual TLS.
//! - [`gossip`]: finds members and says whom to dial, over encrypted UDP.
//! - [`quorum`]: has a majority of the voters decide the keys under `strong/`.
//! - [`replication`]: pushes new writes to peers and runs sessions with them.
//! - [`site`]: both ends of the connection between a site and its hub.
//! - [`ops`]: what a client can do, with every rule about rights, limits and waiting.
//! - [`http`]: the axum front end to `ops`. `api` has the JSON types that it shares with `cli`.
//! - [`node`]: connects the parts, owns their tasks and shuts them down in order.
//! - [`cli`]: the command line.
//! - [`config`], [`clock`], [`net`], [`telemetry`]: settings, time and randomness, sockets, logs and
//!   metrics.
//!
//! # Architecture invariants
//! - Imports point one way: `model <- proto <- the I/O modules <- node <- cli`. `tests/tidy` lists
//!   the few allowed between I/O modules; otherwise they use channels that `node` sets up.
//! - A single writer makes every change, and nobody sees a change before it is durable.
//! - Only `clock` reads the time or generates randomness. `model` and `proto` are pure.
//! - Each large dependency has one home: axum in `http`, rocksdb in `store/engine/rocks`, quinn in
//!   `peer` and foca in `proto/membership`.
//! - There is no leader. Only the strong keys need other nodes to be reachable.
//! - Bad input causes an error. A panic is always a bug.
//!
//! # Glossary
//! Terms that users see:
//!
//! | term | meaning |
//! |---|---|
//! | node | a running `kvs serve`, with a persistent id and `joined_at` time |
//! | member | a node as the others know it: `alive`, `suspect`, `down` or `stopped` |
//! | site, hub, scope | an untrusted node that is no member; the member that it dials; its prefixes |
//! | peer | another node, reached over QUIC |
//! | key, prefix | a slash-separated path; the leading segments of one |
//! | value | the bytes that a client stores, with their content type |
//! | record | a value or tombstone, with its metadata (the *header*) |
//! | version | orders a key's writes by timestamp, then the origin's `joined_at`, then uuid |
//! | origin | the node that accepted a write from a client |
//! | parent, ancestry | the write that this one replaced; a summary of all it descends from |
//! | tombstone | the record left by a delete |
//! | dead record | a tombstone or an expired value |
//! | revision | an entry in a key's history on this node |
//! | superseded write | an acknowledged write that lost to one made without knowledge of it |
//! | report | the saved copy of a superseded write |
//! | condition | a requirement that the current record must meet for a write to succeed |
//! | request id | a client-chosen uuid plus a hash of the request, used to detect retries |
//! | fingerprint | a hash of a set of records |
//! | converged | the connected members last reported the same fingerprint as this node |
//! | strong key, voter | a key under `strong/`; one of the nodes whose majority decides it |
//! | group | the strong keys below `strong/@NAME/`, which can change together |
//! | copy | the strong keys as one node has them, which may lag |
//!
//! Internal terms:
//!
//! | term | meaning |
//! |---|---|
//! | writer, job | the thread that changes data; one piece of work for it |
//! | group | jobs that commit atomically, with one sync |
//! | family | one kind of stored data, such as records or history |
//! | feed | the log of record changes, in commit order |
//! | position, epoch | a place in the feed; positions are comparable only within an epoch |
//! | digest | the tree of hash sums over key ranges that sessions compare |
//! | sketch | a short summary from which two sets' difference can be decoded |
//! | knock | a datagram that asks who is at a gossip address |
//! | outline | a record without its value |
//! | push | sending a new write to peers immediately |
//! | session | two nodes, *initiator* and *responder*, comparing and exchanging their records |
//! | whole session | one that compared every key, after which the contexts are united |
//! | pacer | decides when a connection has a session, and how much it sends |
//! | merge | choosing between the local record and a peer's |
//! | dot | a write's id: the random *actor* id of a process, and a counter |
//! | context | the set of dots that a node has seen |
//! | let go | to discard a write while keeping its dot in the context |
//! | high | the greatest timestamp that a node has received from a peer or may have sent to one |
//! | steady clock, uptime | the monotonic clock, which cannot be set; how long a process has run by it |
//! | belief | the time that has lasted long enough to drop dead records by |
//! | restamp | to correct the timestamp or dot of a local write |
//! | marker | the entry that each commit replaces, so that a missing commit shows |
//! | witness | a file with the number of the last durable commit, so that a lost one shows |
//! | sweep | the job that announces expiries and removes old dead records |
//! | internal key | one below `.kvs/`, where the nodes keep their records about sites |
//! | share, terms | a site's scope plus its reports; its scope, hubs and CAs |
//! | visit | a site's connection, as its hub sees it |
//! | unsent | said of a site's write that no hub has acknowledged |
//! | claim | the writes that a site asks its hub to count as seen after a whole session |
//! | caught up | said of a hub that has synced with every member since a site connected |
//! | system set | cluster-wide metadata: revoked tokens and gossip keys |
//! | register, state | a share of the strong keys that is decided as one value; that value |
//! | ballot, attempt | orders the proposals for a register; one try at having a state accepted |
//! | batch, mark | a voter's requests for one register; the register's note that it has applied them |
//! | keeper | the voter that proposed last in a register, to which the others forward their batches |
//! | stray | a strong value in a copy that an earlier generation of the quorum left behind |
//! | publish | to merge a chosen state into the copy |
//! | roster, standing | the voters of one epoch; a node's roster and whether it votes under it |

#![deny(missing_docs, unsafe_code, unused_must_use)]
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]
#![deny(clippy::wildcard_imports, clippy::dbg_macro, clippy::todo)]
#![warn(clippy::pedantic)]
#![allow(clippy::module_name_repetitions, clippy::missing_panics_doc, clippy::too_many_lines)]
#![cfg_attr(test, allow(clippy::panic))]

mod api;
pub mod certificate;
pub mod cli;
pub mod clock;
pub mod config;
pub mod gossip;
pub mod http;
pub mod model;
pub mod net;
pub mod node;
pub mod ops;
pub mod peer;
pub mod proto;
pub mod quorum;
pub mod replication;
pub mod site;
pub mod store;
pub mod telemetry;
