//! Deletes a range of transactional keys outside any transaction. Stores use this to serve `UnsafeDestroyRange`.

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
use skerry_proto::kvrpcpb::DeleteRangeRequest;

use crate::client::Client;
use crate::error::Result;
use crate::keys::KeyForm;
use crate::raw::check;
use crate::scan::{Cursor, Scan};

impl Client {
    /// Deletes all versions of the transactional keys between two wire keys, one region after the other.
    #[doc(hidden)]
    pub async fn delete_transactional_range(&self, start: Bytes, end: Bytes) -> Result<()> {
        // Wire keys already have the prefix of their keyspace.
        let form = KeyForm::new(KeyMode::Transactional, None);
        let mut cursor = Cursor::new(form, &Scan::range(start, end));
        while !cursor.is_done {
            let (start_key, end_key) = cursor.request_keys();
            let request = DeleteRangeRequest { start_key, end_key, ..Default::default() };
            let reply = self.call(cursor.target(), |_| request.clone()).await?;
            check(reply.response.error)?;
            cursor.advance(&reply.region, &[]);
        }
        Ok(())
    }
}
