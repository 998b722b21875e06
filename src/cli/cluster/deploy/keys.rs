//! An in-memory copy of the credentials directory (`keys/`), and the changes that commands make to
//! it.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use uuid::Uuid;

use super::ledger::{self, Credential, Credentials, Entry, Ledger};
use super::{Changes, Files, IF_KEYS_ARE_LOST, refusal};
use crate::cluster::inventory::Node;
use crate::error::{CliError, Result};
use crate::offline::identity::{CHAIN, check_name, hosts_in, new_secret};
use crate::offline::{files, token};
use kvs_core::model::member::{RENEW_BEFORE, REPLACE_CA_ADVICE};
use kvs_core::model::{Timestamp, pem};
use kvs_core::proto::secret::Secret;
use kvs_core::proto::system::GossipKey;
use kvs_runtime::certificate::files::{parse_private_key, provider};
use kvs_runtime::certificate::{self, ca_expiry};
use kvs_runtime::clock::{Clock, unix_time};

const CA: &str = "ca.pem";
const CA_KEY: &str = "ca-key.pem";
const SECRET: &str = "gossip.key";
const LEDGER: &str = "ledger.json";
/// The next CA. It stays in `new/` until the nodes trust no other.
const NEW_CA: &str = "new/ca.pem";
const NEW_CA_KEY: &str = "new/ca-key.pem";
const NEW_CHAIN: &str = "new/ca_chain.pem";
/// Since when all nodes have been trusting it.
const TRUSTED_AT: &str = "new/trusted-at";
/// Stands for the node of a theft that names none.
pub(super) const THIEF: &str = "a thief";

#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    /// The directory's path, with a `/` at its end.
    pub place: String,
    pub files: Files,
    /// As of the last [`Self::update_ledger`].
    pub ledger: Ledger,
    /// The thefts whose lockout is not complete.
    stolen: Credentials,
}

impl Keys {
    /// Reads a directory, which may be missing.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            entries => Some(entries.map_err(CliError::file("read", dir))?),
        };
        let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        let names = names.filter_map(|name| name.into_string().ok());
        let is_key = |name: &String| {
            Path::new(name).extension().is_some_and(|end| end == "pem" || end == "key")
        };
        let others = [LEDGER, NEW_CA, NEW_CA_KEY, NEW_CHAIN, TRUSTED_AT].map(str::to_owned);
        let mut found = Files::new();
        for name in names.filter(is_key).chain(others).filter(|name| dir.join(name).exists()) {
            let text = files::read(&dir.join(&name))?;
            found.insert(name, text);
        }
        Self::new(dir.join("").display().to_string(), found)
    }

    pub(crate) fn new(place: String, files: Files) -> Result<Self> {
        let ledger = files.get(LEDGER).map(|text| serde_json::from_str(text)).transpose();
        let ledger: Option<Ledger> = ledger.map_err(|error| {
            refusal(format!("{place}{LEDGER} is damaged ({error}); restore it from a backup"))
        })?;
        let ledger = ledger.unwrap_or_default();
        let all = ledger.in_force().map(|(id, it)| (id.clone(), it.credential.clone()));
        let stolen = all.filter(|(_, it)| matches!(it, Credential::Stolen { .. })).collect();
        Ok(Self { place, files, ledger, stolen })
    }

    fn has(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    fn text(&self, name: &str) -> &str {
        self.files.get(name).map_or("", String::as_str)
    }

    fn require(&self, name: &str) -> Result<&str> {
        let place = &self.place;
        let missing =
            || refusal(format!("{place}{name} is missing; put it back or, {IF_KEYS_ARE_LOST}"));
        self.files.get(name).map(String::as_str).ok_or_else(missing)
    }

    fn put(&mut self, name: &str, text: impl Into<String>) {
        self.files.insert(name.to_owned(), text.into());
    }

    fn secret(&self) -> Result<Secret> {
        let secret = Secret::parse(self.require(SECRET)?);
        secret.map_err(|error| refusal(format!("{}{SECRET}: {error}", self.place)))
    }

    /// Returns the cluster that these keys belong to, unless they have yet to be made.
    pub(crate) fn cluster(&self) -> Option<Uuid> {
        self.secret().ok().map(|secret| secret.cluster_id())
    }

    /// Returns the nodes that have a certificate.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &str> {
        let names = self.files.keys().filter_map(|name| name.strip_suffix("-key.pem"));
        names.filter(|name| !["ca", "new/ca"].contains(name) && self.has(&format!("{name}.pem")))
    }

    pub(crate) fn has_node(&self, name: &str) -> bool {
        self.nodes().any(|node| node == name)
    }

    /// Also counts a member that another copy of the keys has added.
    pub(crate) fn has_member(&self, name: &str) -> bool {
        self.has_node(name) || self.ledger.hosts.contains_key(name)
    }

    pub(crate) fn covers(&self, name: &str, host: &str) -> bool {
        certificate::describe(self.text(&format!("{name}.pem"))).is_ok_and(|it| it.covers(host))
    }

    /// Returns the names and addresses in a node's certificate that the inventory does not ask for.
    pub(crate) fn old_names(&self, node: &Node, shared: &[String]) -> Vec<String> {
        let wanted = [node.certificate_hosts(shared), vec![node.name.clone()]].concat();
        let mut names = hosts_in(self.text(&format!("{}.pem", node.name)));
        names.retain(|name| !certificate::contains_name(&wanted, name));
        names
    }

    /// Returns the names of the token keys, such as `ops`.
    pub(crate) fn token_keys(&self) -> impl Iterator<Item = &str> {
        self.files.keys().filter_map(|name| name.strip_suffix(".pub.pem"))
    }

    /// Returns a host's CAs, certificate and token keys, by their paths in `/etc/kvs`.
    pub(crate) fn certificates_for(&self, name: &str) -> Files {
        let own = [".pem", "-key.pem"].map(|end| (format!("node{end}"), format!("{name}{end}")));
        let public = self.token_keys().map(|key| format!("{key}.pub.pem"));
        let public = public.map(|file| (format!("keys/{file}"), file));
        let paths = own.into_iter().chain(public).chain([(CA.into(), CA.into())]);
        paths.filter_map(|(to, from)| Some((to, self.files.get(&from)?.clone()))).collect()
    }

    pub(crate) fn secret_file(&self) -> Files {
        [(SECRET.to_owned(), self.text(SECRET).to_owned())].into()
    }

    /// Returns the credentials that a node's host should have.
    pub(crate) fn credentials_for(&self, name: &str) -> Credentials {
        let mut files = self.certificates_for(name);
        files.extend(self.secret_file());
        ledger::credentials(&files, name)
    }

    /// Returns the stolen nodes that are not locked out yet.
    pub(crate) fn stolen(&self) -> Vec<&str> {
        let nodes = self.stolen.values().filter_map(|credential| match credential {
            Credential::Stolen { node } => Some(node.as_str()),
            _ => None,
        });
        nodes.collect()
    }

    /// Enters the current files in the ledger, unless there are none yet.
    pub(crate) fn update_ledger(&mut self, changed_by: &str) -> Result {
        if !self.has(SECRET) && self.ledger.entries.is_empty() {
            return Ok(());
        }
        self.check_files()?;
        let mut held = self.stolen.clone();
        // The empty name has no certificate, so this adds what all nodes share.
        held.extend(self.credentials_for(""));
        for name in self.nodes() {
            let own = [("node.pem".into(), self.text(&format!("{name}.pem")).into())];
            held.extend(ledger::credentials(&own.into(), name));
        }
        self.ledger.update(&held, changed_by).map_err(|Entry { credential, retired, .. }| {
            refusal(format!(
                "{} has {credential} again, which revision {} retired; delete its files, or use \
                 the latest copy of the directory",
                self.place,
                retired.unwrap_or_default()
            ))
        })?;
        self.put(LEDGER, serde_json::to_string_pretty(&self.ledger).unwrap_or_default() + "\n");
        Ok(())
    }

    /// A file that is lost or damaged must not pass for a credential that is to be retired.
    fn check_files(&self) -> Result {
        self.secret()?;
        let damaged = |name: &str| refusal(format!("{}{name} is damaged", self.place));
        certificate::describe_all(self.require(CA)?).map_err(|_| damaged(CA))?;
        for name in self.token_keys().map(|key| format!("{key}.pub.pem")) {
            let blocks = pem::blocks(self.text(&name)).unwrap_or_default();
            if !matches!(blocks.as_slice(), [only] if only.label == "PUBLIC KEY") {
                return Err(damaged(&name));
            }
            if !name.chars().all(|c| c == ' ' || c.is_ascii_graphic()) {
                return Err(refusal(format!("give {}{name} a name in plain ASCII", self.place)));
            }
        }
        Ok(())
    }

    /// Returns what turns `before` into these keys. If that is interrupted, the secret file and the
    /// ledger come last, because they say that the rest exists.
    pub(crate) fn changes_since(&self, before: &Self) -> Changes {
        let written = self.files.iter().filter(|(name, text)| before.text(name) != *text);
        let mut changes: Changes = written.map(|(a, b)| (a.clone(), Some(b.clone()))).collect();
        changes.extend(before.files.keys().filter(|it| !self.has(it)).map(|it| (it.clone(), None)));
        changes.sort_by_key(|(name, _)| (name == LEDGER, name == SECRET));
        changes
    }

    /// Creates what is missing, and reissues each certificate that is due or no longer fits.
    /// Clients also reach the nodes at the `shared` hosts.
    pub(crate) fn create_or_renew(
        &mut self,
        nodes: &[Node],
        shared: &[String],
        clock: &Clock,
    ) -> Result {
        if !self.has(CA) {
            self.make_ca(CA, CA_KEY, clock)?;
        }
        if !self.has(SECRET) {
            self.put(SECRET, new_secret());
        }
        if self.token_keys().next().is_none() {
            self.replace_token_key()?;
        }
        for node in nodes {
            let is_covered =
                node.certificate_hosts(shared).iter().all(|host| self.covers(&node.name, host));
            if !is_covered || self.is_certificate_current(&node.name, clock) != Some(true) {
                self.issue(node, shared, clock)?;
            }
        }
        Ok(())
    }

    /// Whether peers accept the node's certificate, and a renewal is not due or would not help.
    fn is_certificate_current(&self, name: &str, clock: &Clock) -> Option<bool> {
        let chain = parse_certificates(self.text(&format!("{name}.pem")));
        let key = parse_private_key(self.text(&format!("{name}-key.pem")))?;
        CertifiedKey::from_der(chain.clone(), key, &provider()).ok()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(parse_certificates(self.text(CA)));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
        let (own, rest) = chain.split_first()?;
        verifier.build().ok()?.verify_client_cert(own, rest, unix_time(clock.now())).ok()?;
        let (_, end) = certificate::validity(own).ok()?;
        let ends_with_ca = ca_expiry(&chain, &parse_certificates(self.text(CA)))? <= end;
        Some(ends_with_ca || end.since(clock.now()) >= RENEW_BEFORE)
    }

    /// Gives a node a new key and certificate. That keeps the names of the old certificate, because
    /// clients may still use them, and a move may be rolled back.
    pub(crate) fn issue(&mut self, node: &Node, shared: &[String], clock: &Clock) -> Result {
        self.issue_only(node, &[shared, &self.old_names(node, shared)].concat(), clock)
    }

    /// Like [`Self::issue`], but only for the node's present addresses and these `others`.
    pub(crate) fn issue_only(&mut self, node: &Node, others: &[String], clock: &Clock) -> Result {
        let name = &node.name;
        if self.ledger.bans(name) {
            return Err(refusal(format!("{name} was removed as stolen; choose a new name")));
        }
        if self.ca_expiry().is_some_and(|end| end <= clock.now()) {
            return Err(refusal(format!(
                "the CA in {} has expired; {REPLACE_CA_ADVICE}",
                self.place
            )));
        }
        let hosts = node.certificate_hosts(others);
        let made =
            certificate::make_node(clock, self.text(CA), self.require(CA_KEY)?, name, &hosts);
        let (cert, key) = made.map_err(|error| refusal(format!("{}: {error}", self.place)))?;
        self.put(&format!("{name}.pem"), cert + self.text(CHAIN));
        self.put(&format!("{name}-key.pem"), key);
        Ok(())
    }

    pub(crate) fn remove_node(&mut self, name: &str) {
        if self.has_node(name) {
            self.files.remove(&format!("{name}.pem"));
            self.files.remove(&format!("{name}-key.pem"));
        }
        self.ledger.hosts.remove(name);
    }

    pub(crate) fn replace_token_key(&mut self) -> Result {
        let (private, public) = token::make_keys()?;
        self.put("ops.key", private);
        self.put("ops.pub.pem", public);
        Ok(())
    }

    pub(crate) fn replace_gossip_key(&mut self, clock: &Clock) -> Result {
        self.put(SECRET, self.secret()?.with_gossip_key(GossipKey(clock.random())).to_text());
        Ok(())
    }

    /// Begins another cluster, and keeps the old one's secret under another name.
    pub(crate) fn replace_secret(&mut self, clock: &Clock) {
        if let Some(old) = self.files.remove(SECRET) {
            self.put(&format!("gossip-{}.key", clock.now().micros()), old);
            self.put(SECRET, new_secret());
        }
    }
}

/// Replacing the CA: the nodes trust the new one too, get certificates from it, and drop the old one.
impl Keys {
    fn make_ca(&mut self, cert_name: &str, key_name: &str, clock: &Clock) -> Result {
        let (cert, key) = certificate::make_ca(clock).map_err(CliError::usage)?;
        self.put(cert_name, cert);
        self.put(key_name, key);
        Ok(())
    }

    fn make_new_ca(&mut self, clock: &Clock) -> Result {
        self.end_rotation();
        self.make_ca(NEW_CA, NEW_CA_KEY, clock)
    }

    /// Returns when the last of the trusted CAs expires.
    pub(crate) fn ca_expiry(&self) -> Option<Timestamp> {
        let all = parse_certificates(self.text(CA));
        all.iter().filter_map(|der| certificate::validity(der).ok()).map(|(_, end)| end).max()
    }

    pub(crate) fn is_rotating(&self) -> bool {
        parse_certificates(self.text(NEW_CA))
            .first()
            .is_some_and(|new| parse_certificates(self.text(CA)).contains(new))
    }

    /// Notes a theft, and creates a CA that the thief cannot have a certificate from.
    pub(crate) fn report_theft(&mut self, name: &str, clock: &Clock) -> Result {
        self.add_theft(clock.uuid().simple().to_string(), name, clock)
    }

    /// Prepares to overwrite a host that has the credentials `found`. What is unknown here counts as
    /// retired, so that whoever has put it there cannot do so again. But the keys learn of the host's
    /// thefts and members, because later revocations depend on both.
    pub(crate) fn prepare_overwrite(
        &mut self,
        theirs: &Ledger,
        found: Credentials,
        changed_by: &str,
        clock: &Clock,
    ) -> Result {
        let known = theirs.entries.iter().map(|(id, it)| (id.clone(), it.credential.clone()));
        let mut certified = Vec::new();
        for (id, credential) in known.chain(found) {
            if self.ledger.entries.contains_key(&id) {
                continue;
            }
            let is_in_force = theirs.in_force().any(|(other, _)| *other == id);
            match &credential {
                Credential::Stolen { node } if is_in_force => {
                    self.add_theft(id, node, clock)?;
                    continue;
                }
                Credential::Stolen { node } => self.remove_node(node),
                Credential::Certificate { node } if is_in_force => certified.push(node.clone()),
                _ => {}
            }
            self.ledger.add_retired(id, credential);
        }
        self.update_ledger(changed_by)?;
        for (name, ssh) in theirs.hosts.iter().filter(|(name, _)| certified.contains(name)) {
            let knows_thefts = self.ledger.thefts(name).all(|id| theirs.entries.contains_key(id));
            if knows_thefts && check_name(name).is_ok() {
                self.ledger.hosts.entry(name.clone()).or_insert_with(|| ssh.clone());
            }
        }
        Ok(())
    }

    fn add_theft(&mut self, id: String, name: &str, clock: &Clock) -> Result {
        self.stolen.insert(id, Credential::Stolen { node: name.to_owned() });
        self.remove_node(name);
        if self.is_rotating() || !self.has(NEW_CA) { self.make_new_ca(clock) } else { Ok(()) }
    }

    /// With `vouches`, the old CA signs the new one, unless it has expired.
    pub(crate) fn trust_new_ca(&mut self, vouches: bool, clock: &Clock) -> Result {
        // Another copy of the keys may have begun with the same CA, and have been overwritten.
        let next = ledger::credentials(&[(CA.into(), self.text(NEW_CA).into())].into(), "");
        let is_retired = |id| self.ledger.entries.get(id).is_some_and(|it| it.retired.is_some());
        if !self.has(NEW_CA) || next.keys().any(is_retired) {
            self.make_new_ca(clock)?;
        }
        let old = (self.text(CA), self.text(CA_KEY));
        let new = (self.text(NEW_CA), self.require(NEW_CA_KEY)?);
        if vouches && old.1 != new.1 {
            let chain = certificate::cross_sign(clock, old, new, self.text(CHAIN));
            self.files.extend(chain.map(|chain| (NEW_CHAIN.to_owned(), chain)));
        } else if !vouches {
            self.files.remove(NEW_CHAIN);
        }
        if !self.is_rotating() {
            self.files.remove(TRUSTED_AT);
            self.put(CA, format!("{}\n{}", self.text(CA).trim_end(), self.text(NEW_CA)));
        }
        Ok(())
    }

    /// Returns until when a site that knows only the old CA can connect, if it can at all.
    pub(crate) fn vouched_until(&self) -> Option<String> {
        certificate::describe(self.text(NEW_CHAIN)).ok().map(|signed| signed.not_after)
    }

    /// Returns since when the nodes have been trusting the new CA. The first call says that they do.
    pub(crate) fn trusted_since(&mut self, now: Timestamp) -> String {
        self.files.entry(TRUSTED_AT.into()).or_insert_with(|| now.rfc3339()).trim().to_owned()
    }

    pub(crate) fn switch_to_new_ca(
        &mut self,
        nodes: &[Node],
        shared: &[String],
        clock: &Clock,
    ) -> Result {
        self.put(CA_KEY, self.require(NEW_CA_KEY)?.to_owned());
        self.files.remove(CHAIN);
        self.files.extend(self.files.get(NEW_CHAIN).map(|chain| (CHAIN.into(), chain.clone())));
        nodes.iter().try_for_each(|node| self.issue(node, shared, clock))
    }

    pub(crate) fn drop_old_ca(&mut self) {
        self.put(CA, self.text(NEW_CA).to_owned());
        self.stolen.clear();
    }

    pub(crate) fn end_rotation(&mut self) {
        self.files.retain(|name, _| !name.starts_with("new/"));
    }
}

fn parse_certificates(text: &str) -> Vec<CertificateDer<'static>> {
    pem::decode(text, "CERTIFICATE").into_iter().flatten().map(Into::into).collect()
}
