//! Explores every state of the [model of the lease protocol](skerry_sim::lease_model) with Stateright.
//!
//! A failure prints a sequence of actions that leads to a stale lease. `--nocapture` prints the number of states.

use std::hash::{Hash, Hasher};

use skerry_raftstore::planted::Planted;
use skerry_sim::lease_model::{Action, Budget, LeaseModel, Scenario, State};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NO_STALE_LEASE: &str = "a leader with a lease has no successor";

/// Support runs out and resumes, at the highest clock drift that the protocol allows.
const EXPIRY: Scenario = Scenario {
    budget: Budget { time_steps: 2, campaigns: 1, restarts: 0, handovers: 0 },
    supporters: &[1],
    changes_members: false,
    drift_percent: 10,
    planted: None,
};

const RESTART: Scenario = Scenario { budget: Budget { restarts: 1, ..EXPIRY.budget }, ..EXPIRY };

const HANDOVER: Scenario = Scenario {
    budget: Budget { time_steps: 0, campaigns: 2, restarts: 1, handovers: 1 },
    ..EXPIRY
};

const MEMBERSHIP: Scenario = Scenario {
    budget: Budget { time_steps: 0, ..EXPIRY.budget },
    supporters: &[1, 3],
    changes_members: true,
    ..EXPIRY
};

/// A state that is hashed by optimised code.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HashedState(State);

impl Hash for HashedState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.0.fingerprint());
    }
}

struct Exploration(LeaseModel);

impl Model for Exploration {
    type State = HashedState;
    type Action = Action;

    fn init_states(&self) -> Vec<HashedState> {
        vec![HashedState(self.0.initial_state())]
    }

    fn actions(&self, state: &HashedState, actions: &mut Vec<Action>) {
        self.0.actions(&state.0, actions);
    }

    fn next_state(&self, state: &HashedState, action: Action) -> Option<HashedState> {
        self.0.next_state(&state.0, action).map(HashedState)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![Property::<Self>::always(NO_STALE_LEASE, |model, state| {
            !(state.0.has_former_leader() && model.0.has_lease(&state.0))
        })];

        // These fail if the scenario is too small to reach the situations that it is meant to check.
        let mut sometimes = |name, condition: fn(&Self, &HashedState) -> bool| {
            properties.push(Property::sometimes(name, condition));
        };
        sometimes("a former leader has support", |_, state| {
            state.0.has_former_leader() && state.0.has_support()
        });
        sometimes("a leader has a lease", |model, state| model.0.has_lease(&state.0));

        let Scenario { budget, changes_members, .. } = self.0.scenario;
        if budget.campaigns > 1 {
            sometimes("a reelected leader has a lease", |model, state| {
                state.0.is_holder_reelected() && model.0.has_lease(&state.0)
            });
        }
        if budget.restarts > 0 {
            sometimes("there is a lease after a restart", |model, state| {
                state.0.has_restarted_store() && model.0.has_lease(&state.0)
            });
        }
        if budget.handovers > 0 {
            sometimes("a leader misses the end of its transfer", |_, state| {
                state.0.has_begun_transfer() && state.0.has_former_leader()
            });
        }
        if changes_members {
            sometimes("the new voters give a lease", |model, state| {
                state.0.has_replaced_voter() && model.0.has_lease(&state.0)
            });
        }
        properties
    }
}

/// Visits all states of a scenario, unless it finds a stale lease first.
fn explore(scenario: Scenario) -> impl Checker<Exploration> {
    let builder = Exploration(LeaseModel::new(scenario)).checker();
    let checker = builder.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{} states in {scenario:?}", checker.unique_state_count());
    checker
}

fn assert_stale_lease(scenario: Scenario) {
    println!("{}", explore(scenario).assert_any_discovery(NO_STALE_LEASE));
}

#[test]
fn no_lease_is_stale_when_support_expires_and_stores_restart() {
    explore(RESTART).assert_properties();
}

#[test]
fn no_lease_is_stale_after_a_transfer_or_a_step_down() {
    explore(HANDOVER).assert_properties();
}

#[test]
fn no_lease_is_stale_while_members_change() {
    explore(MEMBERSHIP).assert_properties();
}

#[test]
fn a_lease_is_stale_if_any_rule_is_broken() {
    for (bug, scenario) in [
        (Planted::EpochReused, EXPIRY),
        (Planted::SupportFromResponse, EXPIRY),
        (Planted::PromiseAssumed, EXPIRY),
        (Planted::VoteAfterRestart, RESTART),
        (Planted::LeaseSurvivesTransfer, HANDOVER),
        (Planted::LeaseIgnoresMembership, MEMBERSHIP),
    ] {
        assert_stale_lease(Scenario { planted: Some(bug), ..scenario });
    }
}

#[test]
fn a_lease_is_stale_if_clocks_drift_beyond_the_bound() {
    assert_stale_lease(Scenario { drift_percent: EXPIRY.drift_percent + 1, ..EXPIRY });
}

#[test]
#[ignore = "nightly"]
fn no_lease_is_stale_when_hazards_combine() {
    for scenario in [
        Scenario { budget: Budget { time_steps: 3, ..RESTART.budget }, ..RESTART },
        Scenario { budget: Budget { time_steps: 1, ..HANDOVER.budget }, ..HANDOVER },
        Scenario { budget: Budget { campaigns: 2, ..EXPIRY.budget }, ..EXPIRY },
        Scenario { supporters: &[1, 2], ..EXPIRY },
        Scenario { budget: Budget { handovers: 1, ..RESTART.budget }, ..RESTART },
        Scenario {
            budget: Budget { restarts: 1, handovers: 1, ..MEMBERSHIP.budget },
            ..MEMBERSHIP
        },
    ] {
        explore(scenario).assert_properties();
    }
}
