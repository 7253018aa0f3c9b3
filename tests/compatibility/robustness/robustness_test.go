// Package robustness sends etcd's robustness traffic to a running cluster, and validates the
// responses and watch events against etcd's model. It is a Go test because etcd's code needs a
// *testing.T. ../test_robustness.py runs the cluster and the faults, and exchanges these lines with it:
//
//	stdout: TRAFFIC STARTED
//	stdin:  any JSON value, when the faults are over
//	stdout: TRAFFIC ENDED
//	stdin:  the commands in the cluster's log, as a JSON array
package robustness

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

var (
	endpointsFlag = flag.String("endpoints", "", "comma-separated client URLs")
	trafficFlag   = flag.String("traffic", "", "put, lease or kubernetes")
	traffics      = map[string]traffic.Traffic{
		"put":        traffic.EtcdPut,
		"lease":      traffic.EtcdPutDeleteLease,
		"kubernetes": traffic.Kubernetes,
	}
)

// member stands in for an etcd process, of which the traffic needs only the address.
type member struct {
	e2e.EtcdProcess
	url string
}

func (m member) EndpointsGRPC() []string { return []string{m.url} }

// command is a logged command, or an operation of a transaction.
type command struct {
	Kind, Key, End, Value  string
	Lease, Limit, Revision int64
	KeysOnly               bool
	If                     []model.EtcdCondition
	Then, Else             []command
}

func (c command) request() model.EtcdRequest {
	switch c.Kind {
	case "grant":
		return model.EtcdRequest{Type: model.LeaseGrant, LeaseGrant: &model.LeaseGrantRequest{LeaseID: c.Lease}}
	case "revoke":
		return model.EtcdRequest{Type: model.LeaseRevoke, LeaseRevoke: &model.LeaseRevokeRequest{LeaseID: c.Lease}}
	case "compact":
		return model.EtcdRequest{Type: model.Compact, Compact: &model.CompactRequest{Revision: c.Revision}}
	}
	txn := model.TxnRequest{Conditions: c.If, OperationsOnSuccess: operations(c.Then), OperationsOnFailure: operations(c.Else)}
	return model.EtcdRequest{Type: model.Txn, Txn: &txn}
}

func operations(commands []command) []model.EtcdOperation {
	result := make([]model.EtcdOperation, len(commands))
	for i, c := range commands {
		switch c.Kind {
		case "put":
			result[i].Type = model.PutOperation
			result[i].Put = model.PutOptions{Key: c.Key, Value: model.ToValueOrHash(c.Value), LeaseID: c.Lease}
		case "delete":
			result[i].Type = model.DeleteOperation
			result[i].Delete = model.DeleteOptions{Key: c.Key}
		default:
			result[i].Type = model.RangeOperation
			result[i].Range = model.RangeOptions{Start: c.Key, End: c.End, Limit: c.Limit, KeysOnly: c.KeysOnly}
		}
	}
	return result
}

// sendTraffic runs the clients until a value arrives on stdin, and returns what they saw.
func sendTraffic(t *testing.T, logger *zap.Logger, stdin *json.Decoder) []report.ClientReport {
	endpoints := strings.Split(*endpointsFlag, ",")
	cluster := &e2e.EtcdProcessCluster{}
	for _, url := range endpoints {
		cluster.Procs = append(cluster.Procs, member{url: url})
	}
	// The faults wait for the revision to advance, so no minimum rate is needed on a busy machine.
	rates := traffic.KeyValueMedium
	rates.MinimalQPS = 0
	traffic.RequestTimeout = time.Second
	profile := traffic.Profile{KeyValue: &rates, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault}

	start, ids := time.Now(), identity.NewIDProvider()
	clients, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	lastRevision, watchError := make(chan int64, 1), make(chan error)
	go func() {
		watchError <- client.CollectClusterWatchEvents(t.Context(), client.CollectClusterWatchEventsParam{
			Lg: logger, Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	}()
	faultsOver := make(chan report.FailpointInjection, 1)
	go func() {
		if stdin.Decode(new(any)) == nil {
			faultsOver <- report.FailpointInjection{Start: time.Second, End: time.Since(start)}
		}
		close(faultsOver)
	}()

	fmt.Println("TRAFFIC STARTED")
	reports := traffic.SimulateTraffic(t.Context(), t, logger, cluster, profile, traffics[*trafficFlag], faultsOver, clients)
	lastRevision <- report.OperationsMaxRevision(reports)
	close(lastRevision)
	if err := <-watchError; err != nil {
		t.Fatal(err)
	}
	fmt.Println("TRAFFIC ENDED")
	return slices.Concat(clients.Reports(), watchers.Reports())
}

func TestRobustness(t *testing.T) {
	logger, stdin := zap.NewExample(), json.NewDecoder(os.Stdin)
	reports := sendTraffic(t, zap.NewNop(), stdin)

	var log []command
	if err := stdin.Decode(&log); err != nil {
		t.Fatal(err)
	}
	var persisted []model.EtcdRequest
	for _, c := range log {
		persisted = append(persisted, c.request())
	}
	config := validate.Config{ExpectRevisionUnique: traffics[*trafficFlag].ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, persisted, 2*time.Minute)
	if err := result.Error(); err != nil {
		t.Fatal(err)
	}
	fmt.Println("RESULT", result.Linearization.Status, result.Watch.Status, result.Serializable.Status)
}
