//! Stories of the binary, in processes that really run, and of the library beside it.
//!
//! One program holds them all: each that is linked on its own costs the loop of a change some seconds.
//! `cargo test --workspace --test processes gc::` runs those of one file.

mod bad_input;
mod bench_command;
mod bench_compare;
mod catching_up;
mod clients;
mod crashes;
mod damage;
mod deadlocks;
mod demo;
mod embedded;
mod error_words;
mod examples;
mod gc;
mod habits;
mod keyspaces;
mod operators;
mod packaging;
mod placement_rules;
mod power_loss;
mod program;
mod protocol;
mod replication;
mod settings;
mod stale_reads;
mod starts;
mod typed;
mod unhealthy;
mod wire;
