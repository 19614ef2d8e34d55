//! The ways in which applications call the client: from spawned tasks, with borrowed arguments, and with Rust ranges.

use super::*;

#[derive(Debug)]
struct Service {
    client: skerry_client::Client,
}

impl Service {
    async fn copy(&self, from: &str, to: &str) -> Result<()> {
        self.client
            .transaction(async |txn| {
                let value = txn.get(from).await?.unwrap_or_default();
                txn.get_for_update(to).await?;
                txn.put(to, &value)?;
                assert_eq!(txn.get_many([from, to]).await?.len(), 2);
                assert_eq!(txn.scan(from..=to, 10).await?.len(), 2);
                Ok(())
            })
            .await?;
        self.client.raw().put(to, from).await?;
        self.client.raw().delete(from).await
    }
}

#[tokio::test]
async fn a_spawned_task_uses_borrowed_keys_of_both_kinds() {
    let directory = temp_directory();
    let db = open(&directory);
    db.transaction(|txn| txn.put("a", "1")).unwrap();
    db.raw().put("a", "raw").unwrap();

    let service = Service { client: db.as_async().clone() };
    let task = tokio::spawn(async move { service.copy("a", "b").await });
    task.await.unwrap().unwrap();

    assert_eq!(db.begin().unwrap().scan(.., 10), Ok(pairs(&[("a", "1"), ("b", "1")])));
    assert_eq!(db.raw().scan(.., 10), Ok(pairs(&[("b", "a")])));
}

#[test]
fn a_range_deletion_never_exceeds_its_range() {
    let directory = temp_directory();
    let db = open(&directory);
    let raw = db.raw();
    raw.put_many([("a", "1"), ("b", "2"), ("c", "3")]).unwrap();

    assert_eq!(raw.delete_range(..""), Ok(0));
    assert!(matches!(raw.delete_range(Scan::default().with_limit(1)), Err(Error::Invalid(_))));
    raw.delete_range(Scan::from("b"..="c").with_reverse(true)).unwrap();
    assert_eq!(raw.scan(.., 10), Ok(pairs(&[("a", "1")])));
}
