//! Newtypes for ids and other numbers, so that a term cannot be passed as an index. The wire uses plain integers, which
//! are converted where a message is read or built.
//!
//! `Display` spells out the ids that users see (`region 12`). `Debug` is the short form (`r12`), for tests.

use std::fmt;

use crate::error::{Error, Result};

/// Defines a `u64` newtype. `Debug` prints it with the prefix `$short`, and `Display` with the prefix `$long`.
macro_rules! number {
    ($(#[$documentation:meta])* $name:ident, $short:literal, $long:literal) => {
        $(#[$documentation])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(u64);

        impl $name {
            /// Wraps a number; for constants, where `From` cannot be used.
            pub const fn new(value: u64) -> Self {
                Self(value)
            }

            /// The plain number used on the wire.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl From<u64> for $name {
            fn from(value: u64) -> Self {
                Self(value)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($long, "{}"), self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($short, "{}"), self.0)
            }
        }
    };
}

number! {
    /// A cluster: chosen at random once, never 0.
    ClusterId, "c", "c"
}
number! {
    /// A store. Stores, regions and peers draw their ids from one sequence of the scheduler, so
    /// the same number never names two of them. 0 means "none".
    StoreId, "s", "store "
}
number! {
    /// A region. See [`StoreId`] for where ids come from.
    RegionId, "r", "region "
}
number! {
    /// One replica of a region on one store. A replica that leaves and returns has a new id. See
    /// [`StoreId`] for where ids come from.
    PeerId, "p", "peer "
}
number! {
    /// A raft term. 0 is before the first election.
    Term, "t", "t"
}
number! {
    /// A position in a raft log. 0 is before the first entry.
    LogIndex, "i", "i"
}

/// A timestamp of the scheduler: milliseconds since the Unix epoch in the upper 46 bits, and a
/// counter within the millisecond in the lower 18. Transactions are ordered by it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ts(u64);

impl Ts {
    /// Bits of the counter.
    pub const LOGICAL_BITS: u32 = 18;
    /// How many timestamps one millisecond has.
    pub const LOGICAL_COUNT: u64 = 1 << Self::LOGICAL_BITS;
    /// The last millisecond that fits, in the year 4199.
    pub const PHYSICAL_MS_MAX: u64 = u64::MAX >> Self::LOGICAL_BITS;
    /// The smallest timestamp. In messages it means "none".
    pub const ZERO: Self = Self(0);
    /// The largest timestamp. In a read it means "the newest version".
    pub const MAX: Self = Self(u64::MAX);

    /// Builds a timestamp. Panics unless both parts fit: an overflowing counter would yield the next millisecond's
    /// timestamps, which would then be issued twice.
    pub const fn compose(physical_ms: u64, logical: u64) -> Self {
        assert!(physical_ms <= Self::PHYSICAL_MS_MAX, "milliseconds do not fit into 46 bits");
        assert!(logical < Self::LOGICAL_COUNT, "counter does not fit into 18 bits");
        Self(physical_ms << Self::LOGICAL_BITS | logical)
    }

    /// Milliseconds since the Unix epoch.
    pub const fn physical_ms(self) -> u64 {
        self.0 >> Self::LOGICAL_BITS
    }

    /// The counter within the millisecond.
    pub const fn logical(self) -> u64 {
        self.0 & (Self::LOGICAL_COUNT - 1)
    }

    /// The next timestamp, saturating at [`Ts::MAX`].
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous timestamp, saturating at [`Ts::ZERO`].
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// The plain number used on the wire.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for Ts {
    fn from(value: u64) -> Self {
        Self(value)
    }
}

/// Prints the plain number, as requests and flags take it, or `max`.
impl fmt::Display for Ts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::MAX => f.write_str("max"),
            _ => self.get().fmt(f),
        }
    }
}

impl fmt::Debug for Ts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The id of a keyspace. It has 24 bits, since keys have three bytes for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(u32);

impl KeyspaceId {
    /// The keyspace named DEFAULT, which every cluster of API version 2 has.
    pub const DEFAULT: Self = Self(0);
    /// The largest id.
    pub const MAX: Self = Self(0xff_ffff);

    /// The plain number used on the wire.
    pub const fn get(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for KeyspaceId {
    type Error = Error;

    fn try_from(id: u32) -> Result<Self> {
        if id > Self::MAX.0 {
            return Err(Error::KeyspaceTooLarge { id });
        }
        Ok(Self(id))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_number_prints_with_its_kind() {
        let words = format!(
            "{} {} {} {} {} {}",
            ClusterId::new(1),
            StoreId::new(2),
            RegionId::new(3),
            PeerId::new(4),
            Term::new(5),
            LogIndex::new(6)
        );
        assert_eq!(words, "c1 store 2 region 3 peer 4 t5 i6");
        assert_eq!(format!("{:?}", Some(RegionId::from(7))), "Some(r7)");
    }

    #[test]
    fn timestamps_print_as_plain_numbers() {
        assert_eq!(Ts::compose(1_700_000_000_000, 3).to_string(), "445644800000000003");
        assert_eq!(Ts::ZERO.to_string(), "0");
        assert_eq!(Ts::MAX.to_string(), "max");
    }

    #[test]
    fn a_timestamp_is_what_clients_compute() {
        // physical << 18 | logical, written out.
        assert_eq!(Ts::compose(1, 1).get(), 262_145);
        assert_eq!(Ts::compose(Ts::PHYSICAL_MS_MAX, Ts::LOGICAL_COUNT - 1), Ts::MAX);
    }

    #[test]
    fn neighbours_of_a_timestamp_stay_in_range() {
        let last_of_millisecond = Ts::compose(1, Ts::LOGICAL_COUNT - 1);
        assert_eq!(last_of_millisecond.next(), Ts::compose(2, 0));
        assert_eq!(Ts::compose(2, 0).previous(), last_of_millisecond);
        assert_eq!((Ts::MAX.next(), Ts::ZERO.previous()), (Ts::MAX, Ts::ZERO));
    }

    #[test]
    #[should_panic(expected = "counter does not fit")]
    fn an_overflowing_logical_counter_is_refused() {
        Ts::compose(1, Ts::LOGICAL_COUNT);
    }

    #[test]
    #[should_panic(expected = "milliseconds do not fit")]
    fn an_overflowing_physical_time_is_refused() {
        Ts::compose(Ts::PHYSICAL_MS_MAX + 1, 0);
    }

    #[test]
    fn keyspaces_have_three_bytes() {
        assert_eq!(KeyspaceId::try_from(0xff_ffff), Ok(KeyspaceId::MAX));
        assert_eq!(
            KeyspaceId::try_from(0x100_0000),
            Err(Error::KeyspaceTooLarge { id: 0x100_0000 })
        );
    }

    proptest! {
        #[test]
        fn timestamps_are_ordered_by_millisecond_then_counter(
            a in (0..=Ts::PHYSICAL_MS_MAX, 0..Ts::LOGICAL_COUNT),
            b in (0..=Ts::PHYSICAL_MS_MAX, 0..Ts::LOGICAL_COUNT),
        ) {
            let x = Ts::compose(a.0, a.1);
            let y = Ts::compose(b.0, b.1);
            prop_assert_eq!((x.physical_ms(), x.logical()), a);
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
        }
    }
}
