//! Backups under all faults: the shipped code makes them through the simulated network, into a repository in memory.
//!
//! The client that makes them dies like any other, and its next life resumes. Its barrier is short, so garbage
//! collection sometimes overtakes it. After each backup, the client reads moments of it back, as a restore does:
//!
//! * The accounts of the bank must add up.
//! * Every key goes into the history as a read at that moment. So the isolation checker compares it with what was
//!   committed, once the run is over and all outcomes are known.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use skerry_backup::create::{Cluster, Created, Options, create};
use skerry_backup::expire::expire;
use skerry_backup::manifest::About;
use skerry_backup::{Error, Manifest, Meter, Moment, Repository, Result};
use skerry_proto::backuppb::Record;
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::Ts;

use super::client::App;
use super::mailbox::{Effect, Outbox, Slot};
use super::workloads::{BALANCE, Profile, amount};
use crate::checker::isolation::{Read, Transaction};

/// No barrier lasts longer, whatever the backup asks for.
const BARRIER_SECONDS_MAX: u64 = 4;
/// Short enough for the client to go on with its transactions after a while.
const TIMEOUT: Duration = Duration::from_secs(3);

struct Simulated {
    client: skerry_client::Client,
    outbox: Outbox,
}

impl Cluster for Simulated {
    fn client(&self) -> &skerry_client::Client {
        &self.client
    }

    fn id(&self) -> u64 {
        1
    }

    fn set_barrier(&self, _: String, ts: u64, time: Duration) -> LocalBoxFuture<'_, Result<bool>> {
        let (slot, seconds) = (Slot::new(), time.as_secs().min(BARRIER_SECONDS_MAX) as i64);
        self.outbox.push(Effect::Barrier(ts.into(), seconds, slot.clone()));
        let away = || skerry_client::Error::Busy("the scheduler is away".to_string()).into();
        Box::pin(async move { slot.take().await.ok_or_else(away) })
    }

    fn range_deletions<'a>(
        &'a self,
        _: KeyBounds<'a>,
        _: u64,
    ) -> LocalBoxFuture<'a, Result<Vec<RangeDeletion>>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn about(&self) -> LocalBoxFuture<'_, Result<About>> {
        Box::pin(async { Ok(About::default()) })
    }
}

/// Tries to make one backup, and checks it.
pub(super) async fn back_up(app: &mut App, profile: &Profile) {
    let options = skerry_client::Options { timeout: TIMEOUT, ..app.client.options() };
    let cluster =
        Simulated { client: app.client.with_options(options), outbox: app.link.outbox.clone() };
    let repository = app.link.shared.repository.get_or_init(Repository::in_memory).clone();
    let next_within = Duration::from_secs(app.chance.below(BARRIER_SECONDS_MAX + 1));
    let checked = async {
        let options = Options { next_within, ..Options::default() };
        let created = create(&cluster, &repository, options, &Meter::silent()).await?;
        count(app, &created);
        let manifest = created.manifest;
        if app.chance.percent(20) && expire(&repository, manifest.earliest(), 1).await?.files > 0 {
            app.link.count("backup: expired");
        }
        let mut reads = Vec::new();
        for ts in moments(app, &repository, &manifest).await? {
            let pairs = pairs_at(&Moment::new(&repository, &manifest, ts)?).await?;
            reads.extend(check(app, profile, ts.into(), pairs));
        }
        // A timestamp of its own, which no transaction that writes can have.
        let (start_ts, client, ended) = (app.link.outbox.stamp().await, app.number, u64::MAX);
        let restore = Transaction {
            client,
            began: 0,
            ended,
            start_ts,
            reads,
            writes: vec![],
            commit_ts: None,
        };
        app.link.shared.history.borrow_mut().push(restore);
        Ok::<_, Error>(manifest)
    };
    match checked.await {
        Ok(manifest) => {
            app.link.trace(format!("backup {} at {}", manifest.number, Ts::from(manifest.ts)))
        }
        Err(error) if error.is_temporary() => app.link.trace(format!("a backup fails: {error}")),
        Err(Error::Cluster(skerry_client::Error::TooOld(_))) => app.link.count("backup: overtaken"),
        Err(error) => app.link.report_violation(format!("a backup fails: {error}")),
    }
}

fn count(app: &App, Created { manifest, is_resumed, .. }: &Created) {
    let events = [
        ("backup: incremental", manifest.since.is_some()),
        ("backup: full again", manifest.since.is_none() && manifest.number > 1),
        ("backup: resumed", *is_resumed),
        ("backup: piece retired", !manifest.retired.is_empty()),
        ("backup: layer added", manifest.pieces.iter().any(|piece| piece.layers.len() > 1)),
    ];
    events
        .into_iter()
        .filter(|(_, has_happened)| *has_happened)
        .for_each(|(it, _)| app.link.count(it));
}

/// Chooses both ends of the backup's time, a random moment, and both sides of a few commits.
async fn moments(app: &mut App, repository: &Repository, manifest: &Manifest) -> Result<Vec<u64>> {
    let (first, last) = (manifest.earliest(), manifest.ts);
    let mut commits = Vec::new();
    for file in manifest.files() {
        commits.extend(repository.read(file).await?.iter().map(|record| record.commit_ts));
    }
    commits.retain(|commit_ts| *commit_ts > first);
    app.chance.shuffle(&mut commits);
    let beside = commits.into_iter().take(3).flat_map(|commit_ts| [commit_ts - 1, commit_ts]);
    let random = first + app.chance.below(last - first + 1);
    let mut moments: Vec<u64> = beside.chain([first, random, last]).collect();
    moments.sort_unstable();
    moments.dedup();
    Ok(moments)
}

async fn pairs_at(moment: &Moment<'_>) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut pairs = BTreeMap::new();
    for piece in &moment.pieces {
        let take = async |records: Vec<Record>| {
            for Record { key, value, .. } in records {
                assert!(pairs.insert(key, value).is_none(), "a key is restored twice");
            }
            Ok(())
        };
        moment.read(piece, take).await?;
    }
    Ok(pairs)
}

/// Checks the sum of the bank. Returns what was found of every key.
fn check(app: &App, profile: &Profile, at: Ts, pairs: BTreeMap<Bytes, Bytes>) -> Vec<Read> {
    let balances = profile.accounts.iter().filter_map(|key| pairs.get(key));
    let balances: Vec<u64> = balances.map(|value| amount(value)).collect();
    let is_open = !balances.is_empty();
    if is_open && balances.iter().sum::<u64>() != BALANCE * profile.accounts.len() as u64 {
        app.link.report_violation(format!("a backup has the balances {balances:?} at {at}"));
    }
    app.link.count("backup: moment restored");
    let read = |key: Bytes| Read { found: pairs.get(&key).cloned(), key, at };
    profile.keys().into_iter().map(read).collect()
}
