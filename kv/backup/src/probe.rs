//! Proves that all schedulers see the same location, before a schedule is set. Any of them may become the leader, and
//! backups on one scheduler's own disk would be lost with its machine.
//!
//! A *location* is the directory or bucket that holds the backups. The first scheduler writes a file with a random name
//! there, and all others must read it, each with its own mounts, credentials and key file.
//!
//! A successful probe leaves the file `shared`. A scheduler that does not find it sees another place under the same
//! name, such as a mount point without its share, and must not back up there.

use bytes::Bytes;
use skerry_scheduler::state::backup::{BackupSchedule, LocationProbe, ProbeStep};

use crate::cluster::CallFuture;
use crate::error::{Error, Result};
use crate::repository::Repository;

const SHARED_MARK: &str = "shared";

/// Has the scheduler at an address take one step of a probe.
pub type SendProbe<'a> = &'a dyn Fn(&str, LocationProbe) -> CallFuture<'a, ()>;

/// Fails unless each of `schedulers` can use the location of `schedule`, and sees what the others write there. `id`
/// must be random.
pub async fn check_shared(
    schedulers: &[String],
    schedule: &BackupSchedule,
    id: u64,
    send: SendProbe<'_>,
) -> Result<()> {
    let BackupSchedule { url, key_file, .. } = schedule;
    let probe = |step| LocationProbe { url: url.clone(), key_file: key_file.clone(), id, step };
    let (first, others) = schedulers.split_first().expect("a cluster has a scheduler");

    send(first, probe(ProbeStep::Create)).await.map_err(|error| {
        error.with_advice(format!(
            "The schedule was not set, because the scheduler at {first} could not write to {url}. It must be running \
             this release, and uses its own credentials and files"
        ))
    })?;

    let check_others = async {
        for other in others {
            send(other, probe(ProbeStep::Check)).await.map_err(|error| {
                error.with_advice(format!(
                    "The schedule was not set, because the scheduler at {other} could not confirm that it shares {url} \
                     with the one at {first}. All schedulers must be running this release, and need the same object \
                     store or shared directory, and the same key. A directory on a local disk would be lost with its \
                     machine"
                ))
            })?;
        }
        // The file `shared` is written last, so that a failed probe does not leave it.
        send(first, probe(ProbeStep::Confirm)).await
    };
    let result = check_others.await;

    // A file that is left behind does no harm.
    let _ = send(first, probe(ProbeStep::Remove)).await;
    result
}

/// Takes one step of the probe `id` on this machine.
pub async fn run_step(repository: &Repository, id: u64, step: ProbeStep) -> Result<()> {
    let path = format!("probe-{id}").into();
    match step {
        // The file is encrypted, so that reading it tests the key too.
        ProbeStep::Create => repository.put(&path, repository.seal(Vec::new())?).await,
        ProbeStep::Check => {
            let Some(content) = repository.get(&path).await? else {
                let location = repository.location();
                return Err(Error::Storage(format!(
                    "{location} lacks a file that was just written"
                )));
            };
            repository.unseal(&path, &content)?;

            // A share may be mounted read-only.
            repository.put(&path, content).await
        }
        ProbeStep::Confirm => repository.put(&SHARED_MARK.into(), Bytes::new()).await,
        ProbeStep::Remove => repository.delete(&path).await,
    }
}

/// Fails if `repository` is not the place that was probed for `schedule`.
pub(crate) async fn check_is_probed(
    repository: &Repository,
    schedule: &BackupSchedule,
) -> Result<()> {
    if schedule.is_probed && repository.get(&SHARED_MARK.into()).await?.is_none() {
        return Err(Error::Storage(format!(
            "{} lacks the file `{SHARED_MARK}` that `backup every` has written; check that it is mounted on every \
             scheduler. If its files are lost, set the schedule again",
            schedule.url
        )));
    }
    Ok(())
}
