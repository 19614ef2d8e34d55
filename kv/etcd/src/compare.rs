//! Evaluates the compares of a transaction, for `txn` and `reads`. They see the tenant as it was before the request.

use skerry_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::{Compare, KeyValue};

use crate::error::Result;
use crate::reader::{Entry, TenantReader, key_range};
use crate::rows::{CONTINUE, stop_if};
use crate::scan::{OwnWrites, Scan};

/// The position in a list of compares, each of which may cover millions of keys.
#[derive(Default)]
pub(crate) struct CompareEvaluator {
    /// The number of compares that have held.
    passed: usize,
    /// The scan of the compare in progress.
    scan: Option<Scan>,
    /// Whether that scan has found a key.
    has_keys: bool,
}

impl CompareEvaluator {
    /// Returns whether all `compares` hold, or `None` if the reader's [slice](crate::scan) is used up before that is
    /// known.
    pub(crate) fn advance(
        &mut self,
        reader: &TenantReader,
        compares: &[Compare],
    ) -> Result<Option<bool>> {
        while let Some(compare) = compares.get(self.passed) {
            let scan = self.scan.get_or_insert_with(|| {
                Scan::new(key_range(&compare.key, &compare.range_end), reader.state.revision)
            });

            // A compare must hold for every key in its range.
            let mut has_failed = false;
            scan.advance(reader, &OwnWrites::default(), |_, candidate| {
                let Some(entry) = candidate.entry()? else { return CONTINUE };
                self.has_keys = true;
                has_failed = !evaluate_compare(reader, compare, &entry)?;
                stop_if(has_failed)
            })?;
            if !has_failed && !scan.is_done() {
                return Ok(None);
            }

            // If the range has no key, a compare of values fails, and any other compare sees zeros.
            if !self.has_keys {
                has_failed = compare.target() == CompareTarget::Value
                    || !evaluate_compare(reader, compare, &Entry::default())?;
            }
            if has_failed {
                return Ok(Some(false));
            }
            *self = CompareEvaluator { passed: self.passed + 1, ..CompareEvaluator::default() };
        }
        Ok(Some(true))
    }
}

/// Returns whether `compare` holds for one key.
fn evaluate_compare(reader: &TenantReader, compare: &Compare, entry: &Entry) -> Result<bool> {
    // An operand of another kind than the target counts as zero.
    let mut operand = KeyValue::default();
    match compare.target_union.clone() {
        Some(TargetUnion::Version(version)) => operand.version = version,
        Some(TargetUnion::CreateRevision(revision)) => operand.create_revision = revision,
        Some(TargetUnion::ModRevision(revision)) => operand.mod_revision = revision,
        Some(TargetUnion::Value(value)) => operand.value = value,
        Some(TargetUnion::Lease(lease)) => operand.lease = lease,
        None => {}
    }

    let version = &entry.version;
    let order = match compare.target() {
        CompareTarget::Version => version.number.cmp(&operand.version),
        CompareTarget::Create => version.create_revision.cmp(&operand.create_revision),
        CompareTarget::Mod => version.position.revision.cmp(&operand.mod_revision),
        CompareTarget::Value => reader.value(entry)?.cmp(&operand.value),
        CompareTarget::Lease => version.lease.cmp(&operand.lease),
    };

    Ok(match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    })
}
