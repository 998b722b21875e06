//! Reloads certificate files when they change and warns before they expire.
//!
//! If the new files are invalid, the node reports the problem and keeps its current certificate.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::CertificateError;
use crate::clock::Clock;
use crate::telemetry::Metrics;
use kvs_core::model::Timestamp;
use kvs_core::model::member::{
    CertificateLife, RENEW_BEFORE, REPLACE_CA_ADVICE, REPLACE_CA_BEFORE,
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(86_400);
const INVALID_WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// The certificate files of one listener.
#[derive(Clone, Debug)]
pub struct ListenerFiles {
    /// The listener that uses the certificate: `http` for clients, or `peer` for other nodes.
    /// Appears as `door` in metrics, logs and the API.
    pub door: &'static str,
    /// The certificate chain.
    pub cert: PathBuf,
    /// Other files to watch, such as the private key and the CA.
    pub others: Vec<PathBuf>,
    /// The consequence of an invalid certificate, for log messages.
    pub consequence: &'static str,
    /// The node name, for log messages.
    pub name: String,
}

/// A TLS configuration built from certificate files.
pub struct Loaded<T> {
    /// The configuration that was built from the files.
    pub tls: T,
    /// Start and end of the certificate's validity period.
    pub validity: (Timestamp, Timestamp),
    /// The subjects of the trusted CAs.
    pub authorities: Vec<String>,
    /// When the CA that signed the certificate expires, if the listener knows it.
    pub ca_expiry: Option<Timestamp>,
}

impl<T> Loaded<T> {
    fn life(&self, door: &str) -> CertificateLife {
        CertificateLife {
            door: door.to_owned(),
            expires_at: self.validity.1.rfc3339(),
            authorities: self.authorities.clone(),
            authority_expires_at: self.ca_expiry.map(Timestamp::rfc3339),
            error: None,
        }
    }
}

type Loader<T> = Arc<dyn Fn() -> Result<Loaded<T>, CertificateError> + Send + Sync>;

/// Watches one listener's certificate files.
pub struct CertificateReloader<T> {
    files: ListenerFiles,
    load: Loader<T>,
    clock: Clock,
    /// The validity period of the current certificate.
    validity: (Timestamp, Timestamp),
    ca_expiry: Option<Timestamp>,
    /// Hash of the files at the last load attempt.
    attempted: [u8; 32],
    /// Hash of the files at the last poll.
    seen: [u8; 32],
    warned_at: Option<Instant>,
    view: CertificateView,
    status: watch::Sender<CertificateLife>,
}

/// A handle for inspecting and reloading a listener's certificate.
#[derive(Clone, Debug)]
pub struct CertificateView {
    /// The current certificate's expiry and the last reload error, if any.
    pub life: watch::Receiver<CertificateLife>,
    /// Notify this to reload the files immediately.
    pub reload: Arc<Notify>,
}

impl ListenerFiles {
    /// A hash that changes when one of the files does.
    fn hash(&self) -> [u8; 32] {
        let mut hash = blake3::Hasher::new();
        for path in std::iter::once(&self.cert).chain(&self.others) {
            // An unreadable file hashes to zero, so it still registers as a change.
            let bytes = std::fs::read(path).map(|bytes| *blake3::hash(&bytes).as_bytes());
            hash.update(&bytes.unwrap_or_default());
        }
        *hash.finalize().as_bytes()
    }
}

impl<T: Send + 'static> CertificateReloader<T> {
    /// Calls `load` once and returns the result along with a watcher for later changes.
    ///
    /// # Errors
    /// Fails if `load` does.
    pub fn open(
        files: ListenerFiles,
        clock: &Clock,
        load: impl Fn() -> Result<Loaded<T>, CertificateError> + Send + Sync + 'static,
    ) -> Result<(T, Self), CertificateError> {
        let hash = files.hash();
        let loaded = load()?;
        let (status, life) = watch::channel(loaded.life(files.door));
        let view = CertificateView { life, reload: Arc::default() };
        let renewal = Self {
            files,
            load: Arc::new(load),
            clock: clock.clone(),
            validity: loaded.validity,
            ca_expiry: loaded.ca_expiry,
            attempted: hash,
            seen: hash,
            warned_at: None,
            view,
            status,
        };
        Ok((loaded.tls, renewal))
    }

    /// Returns a view that follows every renewal.
    pub fn view(&self) -> CertificateView {
        self.view.clone()
    }

    /// Waits for the next successful reload. Keeps expiry metrics and warnings up to date
    /// meanwhile.
    pub async fn next_reload(&mut self, metrics: &Metrics) -> T {
        loop {
            self.report(metrics);
            let asked = tokio::select! {
                biased;
                () = self.view.reload.notified() => true,
                () = self.clock.tick(POLL_INTERVAL) => false,
            };
            let files = self.files.clone();
            let load = Arc::clone(&self.load);
            let attempted = self.attempted;
            let seen = self.seen;
            let read = move || {
                let hash = files.hash();
                // Wait for the files to settle, or we might pair a new certificate with an old key.
                let is_due = asked || (hash != attempted && hash == seen);
                (hash, if is_due { Some(load()) } else { None })
            };
            // Fails only during runtime shutdown.
            let Ok((hash, loaded)) = tokio::task::spawn_blocking(read).await else { continue };
            self.seen = hash;
            let Some(loaded) = loaded else { continue };
            self.attempted = hash;
            match self.accept(loaded) {
                Ok(tls) => return tls,
                Err(error) => {
                    self.status.send_modify(|life| life.error = Some(error.clone()));
                    tracing::warn!(
                        door = self.files.door,
                        "certificate reload failed; keeping the current certificates: {error}"
                    );
                }
            }
        }
    }

    /// Accepts the new files unless they would replace a valid certificate with an invalid one.
    fn accept(&mut self, loaded: Result<Loaded<T>, CertificateError>) -> Result<T, String> {
        let loaded = loaded.map_err(|error| error.to_string())?;
        let validity = loaded.validity;
        let from = validity.0.rfc3339();
        let until = validity.1.rfc3339();
        if !self.is_valid(validity) && self.is_valid(self.validity) {
            let file = self.files.cert.display();
            return Err(format!("{file}: is only valid from {from} to {until}"));
        }
        self.validity = validity;
        self.ca_expiry = loaded.ca_expiry;
        self.warned_at = None;
        self.status.send_replace(loaded.life(self.files.door));
        tracing::info!(
            door = self.files.door,
            "reloaded certificates; this node's expires {until}"
        );
        Ok(loaded.tls)
    }

    fn is_valid(&self, (from, until): (Timestamp, Timestamp)) -> bool {
        (from..=until).contains(&self.clock.now())
    }

    /// Updates the metrics and periodically warns about an expiring or invalid certificate.
    fn report(&mut self, metrics: &Metrics) {
        let (from, until) = self.validity;
        let wall = self.clock.now();
        let seconds = |time: Timestamp| i64::try_from(time.micros() / 1_000_000).unwrap_or(0);
        let door = [("door", self.files.door)];
        let left = seconds(until) - seconds(wall);
        metrics.certificate_expires_seconds.get_or_create(&door).set(left);
        if let Some(end) = self.ca_expiry {
            metrics.ca_expires_seconds.get_or_create(&door).set(seconds(end) - seconds(wall));
        }
        let is_refused = self.status.borrow().error.is_some();
        metrics.certificate_files_refused.get_or_create(&door).set(is_refused.into());
        let is_valid = self.is_valid(self.validity);
        let every = if is_valid { EXPIRY_WARNING_INTERVAL } else { INVALID_WARNING_INTERVAL };
        let now = self.clock.instant();
        let warned = self.warned_at.is_some_and(|at| now.saturating_duration_since(at) < every);
        let ca_end = self.ca_expiry.filter(|end| end.since(wall) < REPLACE_CA_BEFORE);
        let is_due = !is_valid || until.since(wall) < RENEW_BEFORE;
        if warned || !(is_due || ca_end.is_some()) {
            return;
        }
        self.warned_at = Some(now);
        if let Some(end) = ca_end {
            let verb = if end < wall { "expired" } else { "expires" };
            tracing::warn!("the CA {verb} at {}; {REPLACE_CA_ADVICE}", end.rfc3339());
        }
        if !is_due || ca_end.is_some_and(|end| end <= until) {
            return;
        }
        let ListenerFiles { cert, consequence, name, .. } = &self.files;
        let file = cert.display();
        let fix = format!(
            "create a new one with `kvs cert node {name}`, unless its CA ends too; no restart is \
             needed"
        );
        let until = until.rfc3339();
        if is_valid {
            tracing::warn!("{file}: expires at {until}; {fix}");
        } else if wall < from {
            let from = from.rfc3339();
            tracing::warn!(
                "{file}: is not valid before {from}: {consequence}; correct this machine's clock, or \
                 {fix}"
            );
        } else {
            tracing::warn!("{file}: expired at {until}: {consequence}; {fix}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate;
    use crate::certificate::files::CertifiedFiles;
    use crate::clock::Fixed;

    /// 2026-01-01T00:00:00Z
    const NOW: u64 = 1_767_225_600_000_000;
    const DAY: u64 = 86_400_000_000;
    const DOOR: &str = "peer";

    struct Files {
        dir: tempfile::TempDir,
        source: Arc<Fixed>,
        ca: (String, String),
    }

    impl Files {
        fn new() -> Self {
            let source = Fixed::new(NOW, 1);
            let ca = certificate::make_ca(&Clock::from_source(source.clone())).unwrap();
            let files = Self { dir: tempfile::tempdir().unwrap(), source, ca };
            files.make_node();
            files
        }

        fn clock(&self) -> Clock {
            Clock::from_source(self.source.clone())
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.dir.path().join(name), text).unwrap();
        }

        fn read(&self, name: &str) -> String {
            std::fs::read_to_string(self.dir.path().join(name)).unwrap()
        }

        fn make_node(&self) {
            let made = certificate::make_node(&self.clock(), &self.ca.0, &self.ca.1, "n1", &[]);
            let (cert, key) = made.unwrap();
            self.write("n1.pem", &cert);
            self.write("n1-key.pem", &key);
        }

        fn open(&self) -> CertificateReloader<()> {
            let path = |name| self.dir.path().join(name);
            let cert = path("n1.pem");
            let key = path("n1-key.pem");
            let name = "n1".to_owned();
            let others = vec![key.clone()];
            let files = ListenerFiles {
                door: DOOR,
                cert: cert.clone(),
                others,
                consequence: "no consequence",
                name,
            };
            let load = move || {
                let files = CertifiedFiles { cert: &cert, key: &key, name: "n1" };
                let chain = files.chain()?;
                files.certified_key(&chain, &files.private_key()?)?;
                Ok(Loaded {
                    tls: (),
                    validity: certificate::validity(&chain[0])?,
                    authorities: vec![],
                    ca_expiry: None,
                })
            };
            CertificateReloader::open(files, &self.clock(), load).unwrap().1
        }
    }

    /// Whether a reload succeeds within a minute.
    async fn renewed(certificates: &mut CertificateReloader<()>, metrics: &Metrics) -> bool {
        tokio::time::timeout(POLL_INTERVAL * 30, certificates.next_reload(metrics)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn valid_files_are_reloaded_and_invalid_ones_reported() {
        let files = Files::new();
        let metrics = Metrics::new();
        let mut certificates = files.open();
        let CertificateView { life, reload } = certificates.view();
        let refused = || metrics.certificate_files_refused.get_or_create(&[("door", DOOR)]).get();
        assert!(!renewed(&mut certificates, &metrics).await, "nothing has changed");
        let before = life.borrow().clone();
        let good = files.read("n1.pem");
        files.write("n1.pem", "no certificate");
        assert!(!renewed(&mut certificates, &metrics).await, "a bad file");
        let told = life.borrow().clone();
        assert_eq!(told.expires_at, before.expires_at, "the current one is kept");
        assert!(told.error.unwrap().contains("n1.pem") && refused() == 1);
        files.write("n1.pem", &good);
        assert!(renewed(&mut certificates, &metrics).await, "the good one again");
        certificates.report(&metrics);
        assert_eq!((life.borrow().clone(), refused()), (before.clone(), 0));
        files.source.set(NOW + DAY);
        files.make_node();
        assert!(renewed(&mut certificates, &metrics).await, "a later one");
        assert!(life.borrow().expires_at > before.expires_at);
        reload.notify_one();
        assert!(renewed(&mut certificates, &metrics).await, "explicit reload");
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_written_pair_is_ignored() {
        let files = Files::new();
        let metrics = Metrics::new();
        let mut certificates = files.open();
        let old_key = files.read("n1-key.pem");
        files.make_node();
        let new_key = files.read("n1-key.pem");
        files.write("n1-key.pem", &old_key);
        let look =
            tokio::time::timeout(POLL_INTERVAL * 3 / 2, certificates.next_reload(&metrics)).await;
        assert!(look.is_err() && certificates.view().life.borrow().error.is_none());
        files.write("n1-key.pem", &new_key);
        assert!(renewed(&mut certificates, &metrics).await);
    }

    #[tokio::test(start_paused = true)]
    async fn expiry_is_reported_until_renewal() {
        let files = Files::new();
        let metrics = Metrics::new();
        files.source.set(NOW + 732 * DAY);
        let mut certificates = files.open();
        assert!(!certificates.is_valid(certificates.validity));
        let left = || metrics.certificate_expires_seconds.get_or_create(&[("door", DOOR)]).get();
        certificates.report(&metrics);
        assert_eq!(left(), -86_400);
        files.make_node();
        assert!(
            renewed(&mut certificates, &metrics).await
                && certificates.is_valid(certificates.validity)
        );
        certificates.report(&metrics);
        assert_eq!(left(), 731 * 86_400);
        // An expired certificate does not replace a valid one.
        files.source.set(NOW);
        files.make_node();
        files.source.set(NOW + 732 * DAY);
        assert!(
            !renewed(&mut certificates, &metrics).await
                && certificates.is_valid(certificates.validity)
        );
    }
}
