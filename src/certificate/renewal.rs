//! Watches the certificate files of a running node: reads them again, and says when they expire.
//!
//! Promises that bad new files change nothing but what people are told. Must not know who shows the
//! certificates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::CertificateError;
use crate::clock::Clock;
use crate::model::Timestamp;
use crate::model::member::{CertificateLife, RENEW_BEFORE};
use crate::telemetry::Metrics;

/// How often to look at the files and the clock.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How often to warn of a certificate that expires soon.
const SOON_SAID_EVERY: Duration = Duration::from_secs(86_400);
/// How often to warn of one that is not valid now.
const INVALID_SAID_EVERY: Duration = Duration::from_secs(3600);

/// The files of one door, and what to say of them.
#[derive(Clone, Debug)]
pub(crate) struct DoorFiles {
    /// The door, as people know it: `http` or `peer`.
    pub(crate) door: &'static str,
    /// The file of the certificate that expires.
    pub(crate) cert: PathBuf,
    /// The others.
    pub(crate) others: Vec<PathBuf>,
    /// What follows where the certificate is not valid.
    pub(crate) harm: &'static str,
    /// The name for which `kvs cert node` makes a new one.
    pub(crate) name: String,
}

/// What a door makes of its files.
pub(crate) struct Loaded<T> {
    pub(crate) tls: T,
    /// From when and until when the certificate is valid.
    pub(crate) validity: (Timestamp, Timestamp),
    /// The subjects of the authorities whose certificates it accepts.
    pub(crate) authorities: Vec<String>,
}

/// Reads the files of a door.
type Load<T> = Arc<dyn Fn() -> Result<Loaded<T>, CertificateError> + Send + Sync>;

/// The certificates of one door, which it reads again when the files change.
pub struct Renewal<T> {
    files: DoorFiles,
    load: Load<T>,
    clock: Clock,
    /// From when and until when the one in use is valid.
    validity: (Timestamp, Timestamp),
    /// The files as they were judged last.
    judged: [u8; 32],
    /// The files as they were seen last.
    seen: [u8; 32],
    said_at: Option<Instant>,
    view: DoorView,
    shown: watch::Sender<CertificateLife>,
}

/// What others see of the certificates of a door, and may ask for.
#[derive(Clone, Debug)]
pub struct DoorView {
    /// Until when the certificate in use is valid, and why newer files are not used.
    pub life: watch::Receiver<CertificateLife>,
    /// Notifying it makes the node read the files now.
    pub reload: Arc<Notify>,
}

impl DoorFiles {
    /// A hash that changes when one of the files does.
    fn hash(&self) -> [u8; 32] {
        let mut hash = blake3::Hasher::new();
        for path in std::iter::once(&self.cert).chain(&self.others) {
            // a file that cannot be read counts as one of its own
            let bytes = std::fs::read(path).map(|bytes| *blake3::hash(&bytes).as_bytes());
            hash.update(&bytes.unwrap_or_default());
        }
        *hash.finalize().as_bytes()
    }
}

impl<T: Send + 'static> Renewal<T> {
    /// Reads the files with `load` for the first time, and returns what it made of them.
    pub(crate) fn open(
        files: DoorFiles,
        clock: &Clock,
        load: impl Fn() -> Result<Loaded<T>, CertificateError> + Send + Sync + 'static,
    ) -> Result<(T, Self), CertificateError> {
        let hash = files.hash();
        let Loaded { tls, validity, authorities } = load()?;
        let (door, expires_at) = (files.door, validity.1);
        let life = CertificateLife { door, expires_at, authorities, error: None };
        let (shown, life) = watch::channel(life);
        let view = DoorView { life, reload: Arc::default() };
        let renewal = Self {
            files,
            load: Arc::new(load),
            clock: clock.clone(),
            validity,
            judged: hash,
            seen: hash,
            said_at: None,
            view,
            shown,
        };
        Ok((tls, renewal))
    }

    /// What others see of the certificates.
    pub(crate) fn view(&self) -> DoorView {
        self.view.clone()
    }

    /// Waits for files that differ from those in use and are good, and says meanwhile when the
    /// certificate expires.
    pub(crate) async fn renewed(&mut self, metrics: &Metrics) -> T {
        loop {
            self.tell(metrics);
            let asked = tokio::select! {
                biased;
                () = self.view.reload.notified() => true,
                () = sleep(LOOK_EVERY) => false,
            };
            let (files, load) = (self.files.clone(), Arc::clone(&self.load));
            let (judged, seen) = (self.judged, self.seen);
            let read = move || {
                let hash = files.hash();
                // files that still change are a pair of which one half is old
                let is_due = asked || (hash != judged && hash == seen);
                (hash, is_due.then(|| load()))
            };
            // it fails only when the runtime stops
            let Ok((hash, loaded)) = tokio::task::spawn_blocking(read).await else { continue };
            self.seen = hash;
            let Some(loaded) = loaded else { continue };
            self.judged = hash;
            match self.judge(loaded) {
                Ok(tls) => return tls,
                Err(error) => {
                    self.shown.send_modify(|life| life.error = Some(error.clone()));
                    tracing::warn!(
                        door = self.files.door,
                        "kept the certificates in use, because the new files cannot be used: \
                         {error}"
                    );
                }
            }
        }
    }

    /// What the door made of the new files, if it is better than what it has.
    fn judge(&mut self, loaded: Result<Loaded<T>, CertificateError>) -> Result<T, String> {
        let Loaded { tls, validity, authorities } = loaded.map_err(|error| error.to_string())?;
        let (from, until) = (validity.0.rfc3339(), validity.1.rfc3339());
        if !self.is_valid(validity) && self.is_valid(self.validity) {
            let file = self.files.cert.display();
            return Err(format!("{file}: is valid from {from} until {until} only"));
        }
        (self.validity, self.said_at) = (validity, None);
        let (door, expires_at) = (self.files.door, validity.1);
        let life = CertificateLife { door, expires_at, authorities, error: None };
        self.shown.send_replace(life);
        tracing::info!(door, "read the certificates again: the one of this node expires {until}");
        Ok(tls)
    }

    fn is_valid(&self, (from, until): (Timestamp, Timestamp)) -> bool {
        (from..=until).contains(&self.clock.now())
    }

    /// Counts how long the certificate is valid, and warns when that is worth it.
    fn tell(&mut self, metrics: &Metrics) {
        let (from, until) = self.validity;
        let wall = self.clock.now();
        let seconds = |time: Timestamp| i64::try_from(time.micros() / 1_000_000).unwrap_or(0);
        let door = [("door", self.files.door)];
        let left = seconds(until) - seconds(wall);
        metrics.certificate_expires_seconds.get_or_create(&door).set(left);
        let is_refused = self.shown.borrow().error.is_some();
        metrics.certificate_files_refused.get_or_create(&door).set(is_refused.into());
        let is_valid = self.is_valid(self.validity);
        let every = if is_valid { SOON_SAID_EVERY } else { INVALID_SAID_EVERY };
        let now = self.clock.instant();
        let said = self.said_at.is_some_and(|at| now.saturating_duration_since(at) < every);
        if said || (is_valid && until.since(wall) >= RENEW_BEFORE) {
            return;
        }
        self.said_at = Some(now);
        let DoorFiles { cert, harm, name, .. } = &self.files;
        let file = cert.display();
        let cure = format!("make a new one with `kvs cert node {name}`; no restart is needed");
        let until = until.rfc3339();
        if is_valid {
            tracing::warn!("{file}: expires at {until}; {cure}");
        } else if wall < from {
            let from = from.rfc3339();
            tracing::warn!(
                "{file}: is not valid before {from}: {harm}; correct this machine's clock, or \
                 {cure}"
            );
        } else {
            tracing::warn!("{file}: expired at {until}: {harm}; {cure}");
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

        fn open(&self) -> Renewal<()> {
            let path = |name| self.dir.path().join(name);
            let (cert, key, name) = (path("n1.pem"), path("n1-key.pem"), "n1".to_owned());
            let others = vec![key.clone()];
            let files = DoorFiles { door: DOOR, cert: cert.clone(), others, harm: "no harm", name };
            let load = move || {
                let files = CertifiedFiles { cert: &cert, key: &key, name: "n1" };
                let chain = files.chain()?;
                files.certified(&chain, &files.private_key()?)?;
                Ok(Loaded {
                    tls: (),
                    validity: certificate::validity(&chain[0])?,
                    authorities: vec![],
                })
            };
            Renewal::open(files, &self.clock(), load).unwrap().1
        }
    }

    /// Whether new certificates are taken within a minute.
    async fn renewed(certificates: &mut Renewal<()>, metrics: &Metrics) -> bool {
        tokio::time::timeout(LOOK_EVERY * 30, certificates.renewed(metrics)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn new_files_are_taken_within_seconds_or_when_asked_and_bad_ones_are_told() {
        let (files, metrics) = (Files::new(), Metrics::new());
        let mut certificates = files.open();
        let DoorView { life, reload } = certificates.view();
        let refused = || metrics.certificate_files_refused.get_or_create(&[("door", DOOR)]).get();
        assert!(!renewed(&mut certificates, &metrics).await, "nothing has changed");
        let (before, good) = (life.borrow().clone(), files.read("n1.pem"));
        files.write("n1.pem", "no certificate");
        assert!(!renewed(&mut certificates, &metrics).await, "a bad file");
        let told = life.borrow().clone();
        assert_eq!(told.expires_at, before.expires_at, "the one in use stays");
        assert!(told.error.unwrap().contains("n1.pem") && refused() == 1);
        files.write("n1.pem", &good);
        assert!(renewed(&mut certificates, &metrics).await, "the good one again");
        certificates.tell(&metrics);
        assert_eq!((life.borrow().clone(), refused()), (before.clone(), 0));
        files.source.set(NOW + DAY);
        files.make_node();
        assert!(renewed(&mut certificates, &metrics).await, "a later one");
        assert!(life.borrow().expires_at > before.expires_at);
        reload.notify_one();
        assert!(renewed(&mut certificates, &metrics).await, "asked for");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pair_of_which_one_half_is_written_is_left_alone() {
        let (files, metrics) = (Files::new(), Metrics::new());
        let mut certificates = files.open();
        let old_key = files.read("n1-key.pem");
        files.make_node();
        let new_key = files.read("n1-key.pem");
        files.write("n1-key.pem", &old_key);
        let look = tokio::time::timeout(LOOK_EVERY * 3 / 2, certificates.renewed(&metrics)).await;
        assert!(look.is_err() && certificates.view().life.borrow().error.is_none());
        files.write("n1-key.pem", &new_key);
        assert!(renewed(&mut certificates, &metrics).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_expired_certificate_is_counted_and_a_new_one_ends_that() {
        let (files, metrics) = (Files::new(), Metrics::new());
        files.source.set(NOW + 732 * DAY);
        let mut certificates = files.open();
        assert!(!certificates.is_valid(certificates.validity));
        let left = || metrics.certificate_expires_seconds.get_or_create(&[("door", DOOR)]).get();
        certificates.tell(&metrics);
        assert_eq!(left(), -86_400);
        files.make_node();
        assert!(
            renewed(&mut certificates, &metrics).await
                && certificates.is_valid(certificates.validity)
        );
        certificates.tell(&metrics);
        assert_eq!(left(), 731 * 86_400);
        // an expired file does not replace a valid one
        files.source.set(NOW);
        files.make_node();
        files.source.set(NOW + 732 * DAY);
        assert!(
            !renewed(&mut certificates, &metrics).await
                && certificates.is_valid(certificates.validity)
        );
    }
}
