//! Tests of the binary as real processes, and of the embedded library.
//!
//! They share one test program, because each separately linked one adds seconds to every build.
//! `make test-all SUBJECT=gc::` runs those of one subject.

mod age;
mod backup;
mod bad_input;
mod bench_command;
mod boundaries;
mod building;
mod catching_up;
mod clients;
mod connect;
mod corruption;
mod crashes;
mod data_dir;
mod deadlocks;
mod demo;
mod embedded;
mod error_words;
mod etcd;
mod examples;
mod faults;
mod gc;
mod habits;
mod harness;
mod healing;
mod hosts;
mod http_api;
mod keyspaces;
mod languages;
mod lifecycle;
mod links;
mod members;
mod merges;
mod operators;
mod packaging;
mod page;
mod placement_rules;
mod power_loss;
mod program;
mod protocol;
mod recover;
mod replication;
mod security;
mod settings;
mod shell;
mod slow_log;
mod stale_reads;
mod starts;
mod typed;
mod unhealthy;
mod upgrades;
mod verbs;
mod watch;
mod wire;
mod zones;
