//! The loads of the scenario, and the keys that they choose.

use serde::{Serialize, Serializer};
use skerry_base::hex::to_hex;
use skerry_cli::bench::keys::{Rng, key_at, key_bytes};
use skerry_cli::error::{Error, Result};
use skerry_cli::load_client::LoadClient;

use crate::scenario::scene::Arguments;

/// The steps that are drawn for a window. A faster load begins them again.
const STEPS: usize = 50_000;
/// The number of keys that puts choose from.
const PUT_KEYS: u64 = 1_000_000;
/// Amounts vary, so that two lost updates are unlikely to cancel out.
const AMOUNT_MAX: u64 = 1_000;
const CONTENDING_CLIENTS_MAX: usize = 64;

/// Who sends a load, and to which system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Generator {
    /// TiKV's Go client.
    Go,
    /// Our client.
    Rust,
    /// A client of etcd, in Go.
    Etcd,
}

/// How a load chooses its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// A raw put of any key.
    Put,
    /// A transfer between two accounts of one region.
    Within(Popularity),
    /// A transfer between accounts of two regions.
    Across(Popularity),
    /// A transfer into the first account, from another region.
    Hot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Popularity {
    Uniform,
    /// The account of rank r is chosen about 1/r as often as the first.
    Skewed,
}

/// How Skerry's transactions lock and commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Mode {
    pub(super) is_pessimistic: bool,
    /// Allows async commit and one-phase commit.
    pub(super) is_async: bool,
    /// Has the Go client take its locks one by one, and fairly. Ours always does.
    pub(super) is_contended: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Load {
    pub(super) generator: Generator,
    pub(super) shape: Shape,
    pub(super) mode: Mode,
}

/// Moves an amount between two accounts. Without `from`, it is a put of the key `to`.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub(super) from: Option<Key>,
    pub(super) to: Key,
    pub(super) amount: i64,
}

/// A key, which is hexadecimal in JSON.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key(pub(super) Vec<u8>);

/// Accounts that are numbered in key order, with equally many in each region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Accounts {
    regions: u64,
    per_region: u64,
}

/// Returns the loads that the arguments ask for, in the order of their windows.
pub(super) fn select(arguments: &Arguments) -> Result<Vec<Load>> {
    let mut shapes =
        vec![Shape::Put, Shape::Within(Popularity::Uniform), Shape::Within(Popularity::Skewed)];
    if arguments.regions > 1 {
        shapes.extend([Popularity::Uniform, Popularity::Skewed].map(Shape::Across));
        shapes.push(Shape::Hot);
    }

    let is_wanted = |load: &Load| {
        arguments.only.is_empty() || arguments.only.iter().any(|word| load.name().contains(word))
    };
    let mut loads = Vec::new();
    for shape in shapes {
        let wanted: Vec<Load> = shape.loads().into_iter().filter(is_wanted).collect();
        if arguments.compare_etcd && !wanted.is_empty() {
            loads.push(Load { generator: Generator::Etcd, shape, mode: Mode::default() });
        }
        loads.extend(wanted);
    }

    if loads.is_empty() {
        return Err(Error("transfers: --only matches no load".to_string()));
    }
    Ok(loads)
}

impl Shape {
    /// Returns Skerry's loads of this shape.
    fn loads(self) -> Vec<Load> {
        let load = |generator, is_pessimistic, is_async| {
            let mode = Mode { is_pessimistic, is_async, is_contended: self.is_contended() };
            Load { generator, shape: self, mode }
        };
        if self == Shape::Put {
            return vec![load(Generator::Go, false, false)];
        }

        let mut loads = Vec::new();
        for is_pessimistic in [false, true] {
            loads.push(load(Generator::Go, is_pessimistic, true));
            // This is what the Go client does by default.
            if self == Shape::Across(Popularity::Uniform) {
                loads.push(load(Generator::Go, is_pessimistic, false));
            }
            loads.push(load(Generator::Rust, is_pessimistic, true));
        }
        loads
    }

    fn is_contended(self) -> bool {
        use Popularity::Skewed;
        matches!(self, Shape::Within(Skewed) | Shape::Across(Skewed) | Shape::Hot)
    }

    /// Returns how many of the scenario's clients run this shape.
    pub(super) fn clients(self, all: usize) -> usize {
        if self.is_contended() { all.min(CONTENDING_CLIENTS_MAX) } else { all }
    }
}

impl Load {
    pub(super) fn name(&self) -> String {
        let generator = match self.generator {
            Generator::Go => "Go",
            Generator::Rust => "Rust",
            Generator::Etcd => "etcd",
        };
        let shape = match self.shape {
            Shape::Put => "put",
            Shape::Within(Popularity::Uniform) => "uniform, within a region",
            Shape::Within(Popularity::Skewed) => "skewed, within a region",
            Shape::Across(Popularity::Uniform) => "uniform, across regions",
            Shape::Across(Popularity::Skewed) => "skewed, across regions",
            Shape::Hot => "hot",
        };
        if self.generator == Generator::Etcd || self.shape == Shape::Put {
            return format!("{generator}, {shape}");
        }

        let locking = if self.mode.is_pessimistic { "pessimistic" } else { "optimistic" };
        let commit = if self.mode.is_async { "async" } else { "two phases" };
        format!("{generator}, {shape}, {locking}, {commit}")
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&to_hex(&self.0))
    }
}

impl Accounts {
    pub(super) fn new(count_min: u64, regions: u64) -> Accounts {
        Accounts { regions, per_region: count_min.div_ceil(regions).max(2) }
    }

    fn count(self) -> u64 {
        self.regions * self.per_region
    }

    pub(super) fn keys(self) -> Vec<Key> {
        (0..self.count()).map(|account| self.key(account)).collect()
    }

    /// Returns the key in the middle of the account's share of the key space.
    pub(super) fn key(self, account: u64) -> Key {
        Key(key_at((account as f64 + 0.5) / self.count() as f64))
    }

    /// Returns the steps of one window.
    pub(super) fn draw(self, shape: Shape, client: &LoadClient, rng: &mut Rng) -> Vec<Step> {
        let step = |_| match self.choose_pair(shape, rng) {
            Some((from, to)) => {
                let amount = rng.between(1, AMOUNT_MAX) as i64;
                Step { from: Some(self.key(from)), to: self.key(to), amount }
            }
            None => {
                // Boundaries are encoded keys, which divide plain raw keys only by their first eight bytes. Those of
                // this benchmark would then reach at most 4,096 regions.
                let key = client.boundary(&key_bytes(rng.below(PUT_KEYS), 0));
                Step { from: None, to: Key(key), amount: 0 }
            }
        };
        (0..STEPS).map(step).collect()
    }

    /// Returns the account that pays and the one that is paid, or `None` for a put.
    pub(super) fn choose_pair(self, shape: Shape, rng: &mut Rng) -> Option<(u64, u64)> {
        let per_region = self.per_region;
        match shape {
            Shape::Put => None,
            Shape::Within(popularity) => {
                let from = self.choose(popularity, rng);
                // A nonzero offset makes the two accounts differ.
                let place = (from + 1 + rng.below(per_region - 1)) % per_region;
                Some((from, from - from % per_region + place))
            }
            Shape::Across(popularity) => loop {
                let from = self.choose(popularity, rng);
                let to = self.choose(popularity, rng);
                if from / per_region != to / per_region {
                    return Some((from, to));
                }
            },
            Shape::Hot => Some((per_region + rng.below(self.count() - per_region), 0)),
        }
    }

    fn choose(self, popularity: Popularity, rng: &mut Rng) -> u64 {
        match popularity {
            Popularity::Uniform => rng.below(self.count()),
            Popularity::Skewed => {
                // The logarithm of the rank is uniform. Ranks are dealt to the regions in turn.
                let rank = ((self.count() + 1) as f64).powf(rng.fraction()) as u64 - 1;
                rank % self.regions * self.per_region + rank / self.regions
            }
        }
    }
}
