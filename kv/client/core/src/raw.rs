//! Raw pairs: each key is read and written on its own, linearizably, without timestamps or locks.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::stream::{BoxStream, TryStreamExt};
use skerry_proto::kvrpcpb::*;

use crate::batch::sorted_keys;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::scan::{self, PageSource, Pair, Scan, ScanCursor};
use crate::wire::refusal_error;

/// The result of [`RawKeys::compare_and_swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swapped {
    /// The key had the expected value, and has the new one now.
    Yes,
    /// Nothing changed, because the key has this value instead.
    No(Option<Vec<u8>>),
}

/// The raw keys of a cluster; see [`Client::raw`].
///
/// If the future of a write is dropped, the write may or may not take effect, as after [`Error::Unknown`].
#[derive(Clone, Copy, Debug)]
pub struct RawKeys<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the operations on raw keys. These keys are separate from those that transactions read and write.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().put("apple", "red").await?;
    /// assert_eq!(client.begin().await?.get("apple").await?, None);
    /// # Ok(()) }
    /// ```
    pub fn raw(&self) -> RawKeys<'_> {
        RawKeys { client: self }
    }
}

impl<'a> RawKeys<'a> {
    /// Returns the value of a raw key.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// if let Some(color) = client.raw().get("apple").await? {
    ///     println!("{}", color.escape_ascii());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn get(self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.client.get_in("", key.as_ref()).await
    }

    /// Returns the values of those raw keys that exist.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let colors = client.raw().get_many(["apple", "pear"]).await?;
    /// let has_pear = colors.contains_key("pear".as_bytes());
    /// # Ok(()) }
    /// ```
    pub async fn get_many(
        self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let keys = sorted_keys(self.client.raw_codec(), keys);
        let build = |keys: &[Bytes]| RawBatchGetRequest {
            context: self.read_context(),
            keys: keys.to_vec(),
            ..Default::default()
        };
        let replies = self.client.call_batches(self.client.raw_codec(), &keys, build).await?;
        let pairs = replies.into_iter().flat_map(|(_, reply)| reply.response.pairs);
        pairs.map(|pair| self.client.raw_pair(pair)).collect()
    }

    /// Sets the value of a raw key. The key does not expire, even if it had a TTL; [`RawKeys::update`] keeps the TTL.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().put("apple", "red").await?;
    /// # Ok(()) }
    /// ```
    pub async fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<()> {
        self.put_with_ttl(key, value, 0).await
    }

    /// Sets the value of a raw key that expires after `ttl_seconds`. A TTL of 0 means no expiry.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().put_with_ttl("session", "alice", 3_600).await?;
    /// # Ok(()) }
    /// ```
    pub async fn put_with_ttl(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl_seconds: u64,
    ) -> Result<()> {
        let request = RawPutRequest {
            key: self.client.raw_codec().to_wire(key.as_ref()),
            value: Bytes::copy_from_slice(value.as_ref()),
            ttl: ttl_seconds,
            for_cas: self.client.options.atomic_raw_writes,
            ..Default::default()
        };
        check_raw_error(
            self.client.call_for_key(self.client.raw_codec(), &request.key, &request).await?.error,
        )
    }

    /// Sets many raw keys. Not atomic: after an error, some of them may be set.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().put_many([("apple", "red"), ("pear", "green")]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn put_many(
        self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<()> {
        let codec = self.client.raw_codec();
        // The map sorts the keys, and keeps the last value of a key that is given twice.
        let sorted: BTreeMap<Bytes, Bytes> = pairs
            .into_iter()
            .map(|(key, value)| {
                (codec.to_wire(key.as_ref()), Bytes::copy_from_slice(value.as_ref()))
            })
            .collect();
        let pairs: Vec<KvPair> = sorted
            .into_iter()
            .map(|(key, value)| KvPair { key, value, ..Default::default() })
            .collect();

        let build = |pairs: &[KvPair]| RawBatchPutRequest {
            pairs: pairs.to_vec(),
            for_cas: self.client.options.atomic_raw_writes,
            ..Default::default()
        };
        for (_, reply) in self.client.call_batches(codec, &pairs, build).await? {
            check_raw_error(reply.response.error)?;
        }
        Ok(())
    }

    /// Returns the seconds until a raw key expires: 0 if it never does, `None` if it does not exist.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let seconds_left = client.raw().ttl("session").await?;
    /// # Ok(()) }
    /// ```
    pub async fn ttl(self, key: impl AsRef<[u8]>) -> Result<Option<u64>> {
        let key = self.client.raw_codec().to_wire(key.as_ref());
        let request = RawGetKeyTtlRequest { key, ..Default::default() };
        let response =
            self.client.call_for_key(self.client.raw_codec(), &request.key, &request).await?;
        check_raw_error(response.error)?;
        Ok((!response.not_found).then_some(response.ttl))
    }

    /// Deletes a raw key, whether or not it exists.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().delete("apple").await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete(self, key: impl AsRef<[u8]>) -> Result<()> {
        self.delete_many([key]).await
    }

    /// Deletes raw keys, whether or not they exist. Not atomic: after an error, some of them may be gone.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().delete_many(["apple", "pear"]).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_many(self, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<()> {
        self.client.delete_many_in("", keys).await
    }

    /// Deletes a range of raw keys, one region after the other. Returns the number of regions.
    /// A [`Scan`] with a limit is refused.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// client.raw().delete_range("log/2024".."log/2026").await?;
    /// client.raw().delete_range(Scan::prefix("cache/")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn delete_range(self, range: impl Into<Scan>) -> Result<usize> {
        let range = range.into().with_reverse(false);
        if range.limit.is_some() {
            return Err(Error::Invalid("a range deletion cannot have a limit".into()));
        }
        self.client.delete_range_in("", &range).await
    }

    /// Replaces the value of a raw key if it is `expected`. `None` stands for a key that does not exist.
    /// The new value expires after `ttl_seconds`. A TTL of 0 means no expiry.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let swapped = client.raw().compare_and_swap("owner", None, Some(b"alice"), 60).await?;
    /// let is_owner = swapped == Swapped::Yes;
    /// # Ok(()) }
    /// ```
    pub async fn compare_and_swap(
        self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
        ttl_seconds: u64,
    ) -> Result<Swapped> {
        let request = self.swap_request(key.as_ref(), expected, new);
        self.swap(RawCasRequest { ttl: ttl_seconds, ..request }).await
    }

    /// Like [`RawKeys::compare_and_swap`], but the key expires when it would have without the swap.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let swapped = client.raw().compare_and_swap_keeping_ttl("owner", Some(b"alice"), Some(b"bob")).await?;
    /// # Ok(()) }
    /// ```
    pub async fn compare_and_swap_keeping_ttl(
        self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<Swapped> {
        let request = self.swap_request(key.as_ref(), expected, new);
        let keep_ttl = expected.is_some() && new.is_some();
        self.swap(RawCasRequest { keep_ttl, ..request }).await
    }

    fn swap_request(
        self,
        key: &[u8],
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> RawCasRequest {
        RawCasRequest {
            key: self.client.raw_codec().to_wire(key),
            previous_not_exist: expected.is_none(),
            previous_value: Bytes::copy_from_slice(expected.unwrap_or_default()),
            delete: new.is_none(),
            value: Bytes::copy_from_slice(new.unwrap_or_default()),
            ..Default::default()
        }
    }

    async fn swap(self, request: RawCasRequest) -> Result<Swapped> {
        let response =
            self.client.call_for_key(self.client.raw_codec(), &request.key, &request).await?;
        check_raw_error(response.error)?;

        if response.succeed {
            Ok(Swapped::Yes)
        } else if response.previous_not_exist {
            Ok(Swapped::No(None))
        } else {
            Ok(Swapped::No(Some(response.previous_value.into())))
        }
    }

    /// Sets the value of a raw key if it exists, and keeps its expiry. Returns whether it existed.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let existed = client.raw().update("session", "bob").await?;
    /// # Ok(()) }
    /// ```
    pub async fn update(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<bool> {
        self.replace_existing(key.as_ref(), Some(value.as_ref())).await
    }

    /// Like [`RawKeys::delete`], but returns whether the key existed, which costs another round trip.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let existed = client.raw().remove("session").await?;
    /// # Ok(()) }
    /// ```
    pub async fn remove(self, key: impl AsRef<[u8]>) -> Result<bool> {
        self.replace_existing(key.as_ref(), None).await
    }

    /// Returns at most `limit` raw pairs of a Rust range or a [`Scan`].
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let first_ten = client.raw().scan("a".."n", 10).await?;
    /// let last = client.raw().scan(Scan::prefix("log/").with_reverse(true), 1).await?;
    /// # Ok(()) }
    /// ```
    pub async fn scan(self, range: impl Into<Scan>, limit: usize) -> Result<Vec<Pair>> {
        let scan = range.into().at_most(limit);
        self.stream(scan).try_collect().await
    }

    /// Reads a range page by page. The result is not a snapshot: it may or may not include concurrent writes.
    ///
    /// ```no_run
    /// # use skerry_client_core::*;
    /// # async fn example(client: Client) -> Result<()> {
    /// let mut pairs = client.raw().stream(Scan::prefix("user/"));
    /// while let Some((key, value)) = pairs.try_next().await? {
    ///     println!("{}: {} bytes", key.escape_ascii(), value.len());
    /// }
    /// # Ok(()) }
    /// ```
    pub fn stream(self, range: impl Into<Scan>) -> BoxStream<'a, Result<Pair>> {
        scan::stream(self.client, self.client.raw_codec(), &range.into())
    }

    /// Replaces or deletes a key if it exists, retrying while other clients change it. Returns whether it existed.
    async fn replace_existing(self, key: &[u8], new: Option<&[u8]>) -> Result<bool> {
        let mut current = self.get(key).await?;
        while let Some(value) = current {
            match self.compare_and_swap_keeping_ttl(key, Some(&value), new).await? {
                Swapped::Yes => return Ok(true),
                Swapped::No(actual) => current = actual,
            }
        }
        Ok(false)
    }

    /// Returns the context of a raw read, which is needed only for replica reads.
    fn read_context(self) -> Option<Context> {
        let allows_followers =
            self.client.options.replica_reads || self.client.options.nearest_reads;
        allows_followers.then(|| Context { replica_read: true, ..Default::default() })
    }
}

/// Raw operations in a named column family; an empty name means the default one. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait ColumnFamilyExt {
    /// Like [`RawKeys::get`], in a column family.
    async fn get_in(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Like [`RawKeys::delete_many`], in a column family.
    async fn delete_many_in(
        &self,
        family: &str,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<()>;

    /// Like [`RawKeys::delete_range`], in a column family.
    async fn delete_range_in(&self, family: &str, range: &Scan) -> Result<usize>;

    /// Whether a column family has any raw key from `start` up to but not including `end`.
    async fn has_keys_in(&self, family: &str, start: &[u8], end: &[u8]) -> Result<bool>;
}

impl ColumnFamilyExt for Client {
    async fn has_keys_in(&self, family: &str, start: &[u8], end: &[u8]) -> Result<bool> {
        let first_key = Scan { limit: Some(1), keys_only: true, ..Scan::range(start, end) };
        let mut cursor = ScanCursor::new(self.raw_codec(), &first_key);
        while !cursor.is_done {
            if !self.next_raw_page(family, &mut cursor).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn get_in(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = self.raw_codec().to_wire(key);
        let request = RawGetRequest { context: self.raw().read_context(), key, cf: family.into() };
        let response = self.call_for_key(self.raw_codec(), &request.key, &request).await?;
        check_raw_error(response.error)?;
        Ok((!response.not_found).then(|| response.value.into()))
    }

    async fn delete_many_in(
        &self,
        family: &str,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> Result<()> {
        let keys = sorted_keys(self.raw_codec(), keys);
        let build = |keys: &[Bytes]| RawBatchDeleteRequest {
            cf: family.to_string(),
            keys: keys.to_vec(),
            for_cas: self.options.atomic_raw_writes,
            ..Default::default()
        };
        for (_, reply) in self.call_batches(self.raw_codec(), &keys, build).await? {
            check_raw_error(reply.response.error)?;
        }
        Ok(())
    }

    async fn delete_range_in(&self, family: &str, range: &Scan) -> Result<usize> {
        let mut cursor = ScanCursor::new(self.raw_codec(), range);
        let mut region_count = 0;
        while !cursor.is_done {
            let (start_key, end_key) = cursor.request_keys();
            let request = RawDeleteRangeRequest {
                start_key,
                end_key,
                cf: family.into(),
                ..Default::default()
            };
            let reply = self.call(cursor.target(), |_| request.clone()).await?;
            check_raw_error(reply.response.error)?;
            cursor.advance(&reply.region, &[]);
            region_count += 1;
        }
        Ok(region_count)
    }
}

impl PageSource for &Client {
    async fn next_page(&self, cursor: &mut ScanCursor) -> Result<Vec<Pair>> {
        self.next_raw_page("", cursor).await
    }
}

impl Client {
    /// Converts a pair from a response to the application's form, or returns the error that it carries.
    fn raw_pair(&self, pair: KvPair) -> Result<Pair> {
        match pair.error {
            Some(error) => Err((*error).into()),
            None => Ok((self.raw_codec().to_user(&pair.key), pair.value.into())),
        }
    }

    /// Reads the next page of a column family, and advances the cursor.
    async fn next_raw_page(&self, family: &str, cursor: &mut ScanCursor) -> Result<Vec<Pair>> {
        let (start_key, end_key) = cursor.request_keys();
        let request = RawScanRequest {
            context: self.raw().read_context().filter(|_| self.options.nearest_reads),
            start_key,
            end_key,
            limit: cursor.page_size as u32,
            reverse: cursor.reverse,
            key_only: cursor.keys_only,
            cf: family.to_string(),
        };
        let reply = self.call(cursor.target(), |_| request.clone()).await?;

        let mut pairs = reply.response.kvs;
        if let Some(error) = pairs.iter_mut().find_map(|pair| pair.error.take()) {
            return Err((*error).into());
        }

        cursor.advance(&reply.region, &pairs);
        pairs.into_iter().map(|pair| self.raw_pair(pair)).collect()
    }
}

/// Converts the error field of a raw response, which is empty on success, to a result.
pub(crate) fn check_raw_error(error: String) -> Result<()> {
    if error.is_empty() { Ok(()) } else { Err(refusal_error(error)) }
}
