package etcd

import (
	"cmp"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A placedCall is a request with the earliest revision at which it can have taken effect.
type placedCall struct {
	*porcupine.Operation
	revision  int64
	hasFailed bool
}

// orderedByRevision delays the start of each request until all requests of lower revisions have started. The checker
// tries requests in the order of their start, and every wrong guess costs it a search that is exponential in the number
// of clients. A later start only removes possible orders, so it cannot hide a violation.
func orderedByRevision(reports []report.ClientReport, persisted []model.EtcdRequest) []report.ClientReport {
	reports = slices.Clone(reports)
	var calls []*porcupine.Operation
	for i := range reports {
		reports[i].KeyValue = slices.Clone(reports[i].KeyValue)
		for j := range reports[i].KeyValue {
			calls = append(calls, &reports[i].KeyValue[j])
		}
	}

	var start int64
	for _, call := range place(calls, persisted) {
		start++
		if call.hasFailed {
			// It may have had no effect, so it delays no other request. The checker ignores its end.
			call.Call = max(call.Call, start)
			call.Return = call.Call + 1
			continue
		}
		start = max(start, call.Call)
		// If it had ended before then, the checker will report the violation.
		call.Call = min(start, call.Return-1)
	}
	return reports
}

// place sorts the failed transactions and the requests whose response has a revision. It leaves out all others.
func place(calls []*porcupine.Operation, persisted []model.EtcdRequest) []placedCall {
	hasDeleted := func(result model.EtcdOperationResult) bool { return result.Deleted > 0 }
	acknowledgedDeletes := map[int64]bool{}
	for _, call := range calls {
		response := call.Output.(model.MaybeEtcdResponse)
		if response.Txn != nil && slices.ContainsFunc(response.Txn.Results, hasDeleted) {
			acknowledgedDeletes[response.Revision] = true
		}
	}

	var placed []placedCall
	for _, call := range calls {
		txn := call.Input.(model.EtcdRequest).Txn
		response := call.Output.(model.MaybeEtcdResponse)
		if response.Revision > 0 {
			placed = append(placed, placedCall{Operation: call, revision: response.Revision})
		} else if response.Error != "" && txn != nil {
			revision := earliestEffect(txn, persisted, acknowledgedDeletes)
			placed = append(placed, placedCall{Operation: call, revision: revision, hasFailed: true})
		}
	}

	slices.SortFunc(placed, func(a, b placedCall) int {
		// A failed request may have created the revision that the others have seen.
		if a.revision == b.revision && a.hasFailed != b.hasFailed {
			if a.hasFailed {
				return -1
			}
			return 1
		}
		return cmp.Or(cmp.Compare(a.revision, b.revision), cmp.Compare(a.Call, b.Call))
	})
	return placed
}

// earliestEffect returns the first revision that a failed transaction may have created, or else the largest integer.
func earliestEffect(txn *model.TxnRequest, persisted []model.EtcdRequest, acknowledgedDeletes map[int64]bool) int64 {
	for i, request := range persisted {
		revision := int64(i + 2)
		if acknowledgedDeletes[revision] {
			continue
		}
		for _, operation := range txn.AllOperations() {
			// The audit records no leases.
			operation.Put.LeaseID = 0
			if slices.Contains(request.Txn.OperationsOnSuccess, operation) {
				return revision
			}
		}
	}
	return math.MaxInt64
}
