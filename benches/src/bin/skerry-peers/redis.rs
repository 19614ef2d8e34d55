//! Redis clients, using the `redis` crate. As in `redis-benchmark`, each client has its own connection and one request
//! in flight.
//!
//! A connection is opened on first use, and reopened after any failure other than an error reply.

use std::time::Duration;

use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{
    AsyncConnectionConfig, Client, Cmd, FromRedisValue, IntoConnectionInfo, RedisConnectionInfo,
    RedisError,
};
use skerry_cli::peers::{Error, Peer, Result};
use tokio::sync::Mutex;

pub(super) struct Redis {
    server: Client,
    address: String,
    /// One per client.
    connections: Vec<Mutex<Option<MultiplexedConnection>>>,
    patience: Duration,
}

impl Redis {
    pub(super) fn connect(address: &str, clients: usize, patience: Duration) -> Result<Redis> {
        let wrong = |error| Error(format!("{address} is not a valid address: {error}"));
        let place = format!("redis://{address}").into_connection_info().map_err(wrong)?;
        // Set TCP_NODELAY, as on all other benchmark connections, and send no extra commands.
        let place = place.set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let place =
            place.set_redis_settings(RedisConnectionInfo::default().set_skip_set_lib_name());
        let server = Client::open(place).map_err(wrong)?;
        let connections = (0..clients).map(|_| Mutex::new(None)).collect();
        Ok(Redis { server, address: address.to_string(), connections, patience })
    }

    async fn ask<A: FromRedisValue>(&self, client: usize, command: &Cmd) -> Result<A> {
        let lost = |reason: String| {
            Error(format!("redis at {} is not responding: {reason}", self.address))
        };
        let mut held = self.connections[client % self.connections.len()].lock().await;
        // Take the connection out of its slot, so it is not reused after a timeout in mid-request.
        let exchange = async {
            let mut connection = match held.take() {
                Some(connection) => connection,
                None => self.open().await?,
            };
            let answer = command.query_async(&mut connection).await;
            Ok::<_, RedisError>((connection, answer))
        };
        let exchange = tokio::time::timeout(self.patience, exchange).await;
        let exchange = exchange.map_err(|_| lost("no answer in time".to_string()))?;
        let (connection, answer) = exchange.map_err(|error| lost(error.to_string()))?;
        match answer {
            Ok(answer) => {
                *held = Some(connection);
                Ok(answer)
            }
            // Only error replies from the server have a code.
            Err(error) if error.code().is_some() => {
                *held = Some(connection);
                Err(Error(format!("redis refuses: {error}")))
            }
            Err(error) => Err(lost(error.to_string())),
        }
    }

    async fn open(&self) -> std::result::Result<MultiplexedConnection, RedisError> {
        // The caller applies the timeout.
        let settings = AsyncConnectionConfig::new().set_connection_timeout(None);
        let settings = settings.set_response_timeout(None);
        self.server.get_multiplexed_async_connection_with_config(&settings).await
    }
}

#[tonic::async_trait]
impl Peer for Redis {
    async fn put(&self, client: usize, key: &[u8], value: Bytes) -> Result<()> {
        self.ask(client, &Cmd::set(key, &value[..])).await
    }

    async fn get(&self, client: usize, key: &[u8]) -> Result<Option<Bytes>> {
        self.ask(client, &Cmd::get(key)).await
    }

    async fn scan(&self, _: &[u8], _: u32) -> Result<usize> {
        Err(Error("Redis does not keep keys in order".to_string()))
    }

    async fn put_many(&self, client: usize, pairs: Vec<(Vec<u8>, Bytes)>) -> Result<()> {
        let pairs: Vec<(&[u8], &[u8])> =
            pairs.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        self.ask(client, &Cmd::mset(&pairs)).await
    }

    async fn get_many(&self, client: usize, keys: Vec<Vec<u8>>) -> Result<usize> {
        let values: Vec<Option<Bytes>> = self.ask(client, &Cmd::mget(&keys)).await?;
        Ok(values.iter().flatten().count())
    }

    fn repeated(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const PATIENCE: Duration = Duration::from_millis(200);

    /// Returns a client of a fake server that sends these replies: one list per connection, one reply per request. The
    /// last connection stays open.
    async fn client_of(connections: Vec<Vec<&'static [u8]>>) -> Redis {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it is bound").to_string();
        tokio::spawn(async move {
            let last = connections.len() - 1;
            for (number, answers) in connections.into_iter().enumerate() {
                let (mut connection, _) = listener.accept().await.expect("a client comes");
                for answer in answers {
                    let mut buffer = [0; 4_096];
                    let _request = connection.read(&mut buffer).await.expect("it speaks");
                    connection.write_all(answer).await.expect("it listens");
                }
                if number == last {
                    std::future::pending::<()>().await;
                }
            }
        });
        Redis::connect(&address, 1, PATIENCE).expect("an address")
    }

    fn error_of<T: std::fmt::Debug>(done: Result<T>) -> String {
        done.expect_err("it fails").to_string()
    }

    #[tokio::test]
    async fn one_key_and_many_are_read_and_written() {
        let found = &b"*3\r\n$1\r\na\r\n$-1\r\n$0\r\n\r\n"[..];
        let client = client_of(vec![vec![b"+OK\r\n", b"$-1\r\n", b"+OK\r\n", found]]).await;
        client.put(0, b"k", "v".into()).await.expect("written");
        assert_eq!(client.get(0, b"k").await.expect("read"), None);
        let pair = |key: &[u8]| (key.to_vec(), Bytes::from_static(b"v"));
        client.put_many(0, vec![pair(b"a"), pair(b"b")]).await.expect("written");
        let keys = vec![b"a".to_vec(), b"b".to_vec(), b"c".to_vec()];
        assert_eq!(client.get_many(0, keys).await.expect("read"), 2);
    }

    #[tokio::test]
    async fn a_refusal_is_told_and_leaves_the_connection_as_it_was() {
        let client = client_of(vec![vec![b"-OOM no memory\r\n", b"+OK\r\n"]]).await;
        let refused = error_of(client.put(0, b"k", "v".into()).await);
        assert!(refused.contains("redis refuses: ") && refused.contains("no memory"), "{refused}");
        client.put(0, b"k", "v".into()).await.expect("on the same connection");
    }

    #[tokio::test]
    async fn a_connection_that_breaks_is_told_and_made_anew() {
        let client = client_of(vec![vec![], vec![b"+OK\r\n"]]).await;
        let lost = error_of(client.put(0, b"k", "v".into()).await);
        assert!(lost.contains("is not responding"), "{lost}");
        client.put(0, b"k", "v".into()).await.expect("on the next connection");
    }

    #[tokio::test]
    async fn a_server_that_is_silent_or_absent_is_named() {
        let client = client_of(vec![vec![b""]]).await;
        let silent = error_of(client.put(0, b"k", "v".into()).await);
        let address = &client.address;
        assert!(silent.contains(address) && silent.contains("no answer in time"), "{silent}");
        let unreachable = Redis::connect("127.0.0.1:1", 1, PATIENCE).expect("an address");
        let message = error_of(unreachable.get(0, b"k").await);
        assert!(message.contains("redis at 127.0.0.1:1 is not responding"), "{message}");
        let wrong = Redis::connect("no place at all", 1, PATIENCE);
        let wrong = wrong.err().expect("it is refused").to_string();
        assert!(wrong.contains("no place at all is not a valid address"), "{wrong}");
    }
}
