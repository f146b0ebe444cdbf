// SPDX-License-Identifier: Apache-2.0
//! Stores the inputs that are not secret, in ConfigMaps of the control plane's namespace or else in its state directory.
//!
//! Remote clusters have a document of their own, so that no namespace takes their room.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cluster::Client;
use model::installation::Installation;
use model::wellknown::FIELD_MANAGER;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::format::{self, Owner, StoredInput};
use super::{Input, UnknownInputs};
use crate::api_reads;

const KEY: &str = "inputs.pb.gz";
/// How often unchanged values are written, so that their time of reading stays current.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// The average rate of writes is at most this, because each goes to etcd.
const BYTES_PER_SECOND: u64 = 16 << 10;

/// One ConfigMap or file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Document {
    /// The mesh configuration, and the JWKS, CA certificates, module digests and hosts of each namespace.
    Keys,
    /// The exports of each remote cluster.
    Remotes,
}

impl Document {
    fn name(self) -> &'static str {
        match self {
            Self::Keys => "istiod-lite-public-keys",
            Self::Remotes => "istiod-lite-remote-exports",
        }
    }

    pub(super) fn max_owner_bytes(self) -> usize {
        match self {
            Self::Keys => 2 << 20,
            Self::Remotes => 32 << 20,
        }
    }
}

/// The current values of the inputs of one document, by their owner.
pub(crate) type Values = BTreeMap<String, BTreeMap<Input, InputValue>>;

pub(crate) struct InputValue {
    pub(crate) bytes: Vec<u8>,
    /// When it was last confirmed. By default, now or when its input became unknown.
    pub(crate) read_at: Option<SystemTime>,
}

impl From<Vec<u8>> for InputValue {
    fn from(bytes: Vec<u8>) -> Self {
        let read_at = None;
        Self { bytes, read_at }
    }
}

/// Another read of the same bytes needs no write.
impl Hash for InputValue {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}

/// Which values of other replicas may be used.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Validity {
    pub(crate) max_age: Duration,
}

impl Validity {
    pub(crate) fn allows(self, stored: &StoredInput) -> bool {
        stored.read_at.elapsed().unwrap_or_default() <= self.max_age
    }

    /// How often the time of unchanged values is renewed.
    pub(crate) fn refresh_interval(self) -> Duration {
        REFRESH_INTERVAL.min(self.max_age / 4)
    }
}

/// Where documents are kept.
#[derive(Clone)]
pub(crate) enum Location {
    Directory(PathBuf),
    ApiServer(Client, Box<Installation>),
}

/// One document, with what this replica has last written to it.
pub(crate) struct Storage {
    location: Location,
    document: Document,
    validity: Validity,
    /// A hash of the document as it was last read or written.
    seen: Option<u64>,
    /// Whether it may have inputs, which a write of none must then remove.
    may_exist: bool,
    /// A hash of the values, and when they were written.
    written: Option<(u64, Instant)>,
    next_write: Instant,
    /// What an earlier leader has read later than this replica.
    newer: BTreeMap<Input, StoredInput>,
    /// What is wrong with the last write.
    problems: Vec<String>,
}

impl Storage {
    pub(crate) fn new(location: Location, document: Document, validity: Validity) -> Self {
        Self {
            location,
            document,
            validity,
            seen: None,
            may_exist: false,
            written: None,
            next_write: Instant::now(),
            newer: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// The valid inputs. Waits for an API server. An unreadable document is logged, and gives none.
    pub(crate) async fn load(&mut self) -> Vec<StoredInput> {
        let bytes = self.read().await;
        self.may_exist |= !matches!(bytes, Ok(None));
        let bytes = bytes.map(Option::unwrap_or_default);

        // A document that something else has replaced or deleted is written again.
        let hash = hash_of(&bytes.as_ref().ok());
        let is_new = self.seen.replace(hash) != Some(hash);
        if is_new && bytes.is_ok() {
            self.written = None;
        }

        let inputs = bytes.and_then(|bytes| Ok(format::decode(&bytes)?));
        if is_new && let Err(error) = &inputs {
            tracing::warn!(
                name = self.document.name(),
                error = format!("{error:#}"),
                "stored inputs are unreadable, continuing without them"
            );
        }

        let mut inputs = inputs.unwrap_or_default();
        inputs.retain(|stored| {
            let is_valid = self.validity.allows(stored);
            if is_new && !is_valid {
                tracing::warn!(input = %stored.input, "a stored input is older than STORED_INPUT_MAX_AGE, and is not used");
            }
            is_valid
        });
        inputs
    }

    /// Whether the rate of writes allows another.
    pub(crate) fn is_due(&self) -> bool {
        Instant::now() >= self.next_write
    }

    /// Whether the document is due for a write even if no value has changed.
    pub(crate) fn is_outdated(&self) -> bool {
        let interval = self.validity.refresh_interval();
        self.written.is_none_or(|(_, at)| at.elapsed() >= interval)
    }

    /// Another replica may write now.
    pub(crate) fn yield_to_leader(&mut self) {
        self.written = None;
        self.problems.clear();
    }

    pub(crate) fn problems(&self) -> &[String] {
        &self.problems
    }

    /// Writes the values, unless they are stored already.
    pub(crate) async fn store(&mut self, values: Values, unknown: &UnknownInputs) {
        let hash = hash_of(&values);
        self.may_exist |= !values.is_empty();
        let is_stored = self.written.is_some_and(|(written, _)| written == hash);
        if !self.may_exist || (is_stored && !self.is_outdated()) {
            return;
        }

        let name = self.document.name();
        let mut owners = owners(values, unknown);
        self.keep_newer(&mut owners).await;
        let problems = match self.encode_and_write(owners).await {
            Ok(left_out) => {
                self.written = Some((hash, Instant::now()));
                let problem = |owner| format!("{name} has no room for the inputs of {owner}");
                left_out.iter().map(problem).collect()
            }
            Err(error) => {
                self.written = None;
                vec![format!("{name} cannot be written: {error:#}")]
            }
        };
        for problem in problems.iter().filter(|new| !self.problems.contains(new)) {
            tracing::warn!(problem, "inputs are not stored for the next start");
        }
        self.problems = problems;
    }

    /// A replica that has missed a change, such as a revoked key, must not undo it when it becomes the leader.
    async fn keep_newer(&mut self, owners: &mut [Owner]) {
        let mut stored = std::mem::take(&mut self.newer);
        if self.written.is_none() {
            let loaded = self.load().await.into_iter();
            stored = loaded.map(|entry| (entry.input.clone(), entry)).collect();
        }

        let now = SystemTime::now();
        for own in owners.iter_mut().flat_map(|owner| &mut owner.inputs) {
            if let Some(entry) = stored.get(&own.input)
                && own.read_at < entry.read_at
                && entry.read_at <= now
            {
                own.clone_from(entry);
                self.newer.insert(entry.input.clone(), entry.clone());
            }
        }
    }

    /// Returns the owners that do not fit.
    async fn encode_and_write(&mut self, owners: Vec<Owner>) -> anyhow::Result<Vec<String>> {
        let limit = self.document.max_owner_bytes();
        let encoded = tokio::task::spawn_blocking(move || format::encode(owners, limit)).await??;
        let delay = Duration::from_secs(encoded.bytes.len() as u64 / BYTES_PER_SECOND);
        self.next_write = Instant::now() + delay;
        let hash = hash_of(&Some(&encoded.bytes));
        self.write(encoded.bytes).await?;
        self.seen = Some(hash);
        Ok(encoded.left_out)
    }

    async fn read(&self) -> anyhow::Result<Option<Vec<u8>>> {
        match &self.location {
            Location::Directory(directory) => {
                match tokio::fs::read(directory.join(self.document.name())).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                    result => Ok(Some(result?)),
                }
            }
            Location::ApiServer(client, installation) => {
                let name = installation.name(self.document.name());
                let map = api_reads::try_read(installation, client, "configmaps", &name).await?;
                let decode = |map: Value| {
                    let text = map["binaryData"][KEY].as_str().unwrap_or_default();
                    BASE64_STANDARD.decode(text).context(KEY)
                };
                map.map(decode).transpose()
            }
        }
    }

    async fn write(&self, bytes: Vec<u8>) -> anyhow::Result<()> {
        match &self.location {
            Location::Directory(directory) => {
                let path = directory.join(self.document.name());
                let temporary = path.with_extension("tmp");
                tokio::fs::write(&temporary, bytes).await?;
                tokio::fs::File::open(&temporary).await?.sync_all().await?;
                tokio::fs::rename(temporary, path).await?;
            }
            Location::ApiServer(client, installation) => {
                let (namespace, name) = (&installation.namespace, self.document.name());
                let name = installation.name(name);
                let map = json!({
                    "apiVersion": "v1",
                    "kind": "ConfigMap",
                    "metadata": {"name": name},
                    "binaryData": {KEY: BASE64_STANDARD.encode(bytes)},
                });
                let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
                client.apply(&path, FIELD_MANAGER, &map).await?;
            }
        }
        Ok(())
    }
}

pub(crate) fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// An unknown input keeps its time, so that writing it again does not make it younger.
pub(super) fn owners(values: Values, unknown: &UnknownInputs) -> Vec<Owner> {
    let now = SystemTime::now();
    let stored = |(input, value): (Input, InputValue)| StoredInput {
        read_at: value.read_at.or(unknown.since(&input)).unwrap_or(now),
        input,
        value: value.bytes,
    };
    let owners = values.into_iter().map(|(name, inputs)| Owner {
        name,
        inputs: inputs.into_iter().map(stored).collect(),
    });
    owners.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inputs::InputKind;

    const HOUR: Duration = Duration::from_secs(3600);

    fn storage(directory: &tempfile::TempDir, max_age: Duration) -> Storage {
        let location = Location::Directory(directory.path().to_owned());
        Storage::new(location, Document::Keys, Validity { max_age })
    }

    #[tokio::test]
    async fn an_input_that_stays_unknown_expires_however_often_it_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let [current, stale] = ["current", "stale"].map(|name| Input::new(InputKind::Jwks, name));
        let unknown = UnknownInputs::default();
        unknown.restore(&StoredInput {
            input: stale.clone(),
            read_at: SystemTime::now() - 2 * HOUR,
            value: Vec::new(),
        });
        unknown.fail(stale.clone(), &"refused");

        let inputs = [&current, &stale].map(|input| (input.clone(), vec![1].into()));
        let values = Values::from([("shop".to_owned(), inputs.into())]);
        storage(&directory, 3 * HOUR).store(values, &unknown).await;

        for (max_age, expected) in [(3, vec![&current, &stale]), (1, vec![&current])] {
            let loaded = storage(&directory, max_age * HOUR).load().await;
            assert!(loaded.iter().map(|stored| &stored.input).eq(expected));
        }
    }

    #[tokio::test]
    async fn a_new_leader_replaces_only_values_that_were_read_before_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let unknown = UnknownInputs::default();
        let values = |byte, age: u32| {
            let value = InputValue {
                bytes: vec![byte],
                read_at: Some(SystemTime::now() - age * HOUR),
            };
            let inputs = [(Input::new(InputKind::Jwks, "a"), value)];
            Values::from([("shop".to_owned(), inputs.into())])
        };
        let mut first = storage(&directory, 9 * HOUR);
        first.store(values(1, 2), &unknown).await;

        let mut second = storage(&directory, 9 * HOUR);
        for (byte, age, expected) in [(2, 4, 1), (3, 3, 1), (4, 1, 4)] {
            second.store(values(byte, age), &unknown).await;
            assert_eq!(first.load().await[0].value, [expected]);
        }
    }

    #[tokio::test]
    async fn a_deleted_document_is_written_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut storage = storage(&directory, HOUR);
        for _ in 0..2 {
            assert_eq!(storage.load().await, []);
            let inputs = [(Input::new(InputKind::Jwks, "a"), vec![1].into())];
            let values = Values::from([("shop".to_owned(), inputs.into())]);
            storage.store(values, &UnknownInputs::default()).await;
            std::fs::remove_file(directory.path().join(Document::Keys.name())).unwrap();
        }
    }

    #[tokio::test]
    async fn removing_the_last_input_empties_the_document() {
        let directory = tempfile::tempdir().unwrap();
        let unknown = UnknownInputs::default();
        let inputs = [(Input::new(InputKind::Jwks, "a"), vec![1].into())];
        let values = Values::from([("shop".to_owned(), inputs.into())]);
        storage(&directory, HOUR).store(values, &unknown).await;

        let mut next = storage(&directory, HOUR);
        assert_eq!(next.load().await.len(), 1);
        next.store(Values::new(), &unknown).await;
        assert_eq!(storage(&directory, HOUR).load().await, []);
    }
}
