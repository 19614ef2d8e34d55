//! A running store's configuration: its file with the scheduler's overrides ([`crate::config::online`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use skerry_proto::nodepb;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_scheduler::cluster::overrides::SettingValues;
use slog::{Logger, info, warn};
use tokio::sync::watch;
use tokio::task::block_in_place;

use super::identity::StoreIdentity;
use crate::config::Config;
use crate::config::keys::{display_key, display_value};
use crate::config::online::LOG_LEVEL;
use crate::logging;

/// Applies the scheduler's overrides to a store's configuration, and publishes the result.
pub(super) struct OnlineConfig {
    store_id: u64,
    /// The configuration that the store started with, without overrides.
    file_config: Config,
    /// The configuration in effect.
    current: watch::Sender<Config>,
    /// The file's values, the overrides and any refusals, which heartbeats report to the scheduler.
    report: Mutex<nodepb::Settings>,
    /// Whether `report` has changed since the last call of [`OnlineConfig::take_changed`].
    is_unreported: AtomicBool,
    logger: Logger,
}

impl OnlineConfig {
    pub(super) fn new(
        config: &Config,
        identity: &StoreIdentity,
        logger: &Logger,
    ) -> Arc<OnlineConfig> {
        let mut file_config = config.clone();
        file_config.storage.api_version = identity.api_version.number();

        Arc::new(OnlineConfig {
            store_id: identity.store_id.get(),
            current: watch::Sender::new(file_config.clone()),
            report: Mutex::new(nodepb::Settings {
                file: file_config.values(),
                ..Default::default()
            }),
            file_config,
            is_unreported: AtomicBool::new(false),
            logger: logger.clone(),
        })
    }

    /// Returns a receiver that always holds the configuration in effect.
    pub(super) fn subscribe(&self) -> watch::Receiver<Config> {
        self.current.subscribe()
    }

    pub(super) fn report(&self) -> nodepb::Settings {
        self.report.lock().clone()
    }

    /// Whether the report has changed since the last call.
    pub(super) fn take_changed(&self) -> bool {
        self.is_unreported.swap(false, Ordering::Relaxed)
    }

    /// Applies `overrides` to the logger, the engine and all subscribers, and returns the new configuration. Returns
    /// `None` if they are unchanged, or if the engine rejects them, in which case the next call tries again.
    pub(super) fn update(&self, overrides: SettingValues, engine: &RocksEngine) -> Option<Config> {
        let mut report = self.report.lock();
        if report.overrides == overrides {
            return None;
        }

        let old = self.current.borrow().clone();
        let (new, refused) = self.file_config.apply_overrides(&overrides);
        let has_level = overrides.contains_key(LOG_LEVEL) && !refused.contains_key(LOG_LEVEL);
        logging::override_level(Some(self.store_id), has_level.then_some(new.log.level));

        if new.rocksdb != old.rocksdb
            && let Err(error) = block_in_place(|| engine.reconfigure(&new.rocksdb))
        {
            warn!(self.logger, "cannot change the settings of RocksDB; retrying"; "reason" => %error);
            // Roll back: RocksDB may have applied some settings, and the operator may withdraw them before the retry.
            let _ = block_in_place(|| engine.reconfigure(&old.rocksdb));
            return None;
        }

        for ((key, old_value), new_value) in
            old.values().into_iter().zip(new.values().into_values())
        {
            if old_value != new_value {
                let name = display_key(&key);
                let value = display_value(&name, &new_value, &report.file);
                let file_value = display_value(&name, &report.file[&key], &report.file);
                info!(self.logger, "{} is now {}", name, value; "file" => file_value);
            }
        }
        for (key, reason) in &refused {
            warn!(self.logger, "rejected an override; using the configuration file";
                "setting" => display_key(key), "reason" => reason);
        }

        report.overrides = overrides;
        report.refused = refused;
        self.is_unreported.store(true, Ordering::Relaxed);
        self.current.send_replace(new.clone());
        Some(new)
    }
}
