// A day in the life of a service, told with Consul's own Go client: what programs written in Go ask an agent for.
//
// Usage: story ADDRESS TOKEN. The agent listens there on the usual ports, its node is called "story", and the token may do everything.
// Prints one line per observation with everything volatile replaced, so that the transcripts of two agents can be compared.
package main

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"sort"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hashicorp/consul/api"
)

const patience = 30 * time.Second

var (
	address  = os.Args[1]
	secret   = os.Args[2]
	client   = clientWith(secret)
	uuids    = regexp.MustCompile(`[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}`)
	indexes  = regexp.MustCompile(`modify index \d+|\bindex [0-9]+`)
	volatile = map[string]bool{"CreateIndex": true, "ModifyIndex": true, "LockIndex": true, "CreateTime": true, "Hash": true, "ContentHash": true, "LTime": true}
)

// The service itself: answers with the status the story wants.
var status int32 = http.StatusOK
var backend = httptest.NewServer(http.HandlerFunc(func(answer http.ResponseWriter, _ *http.Request) {
	answer.WriteHeader(int(atomic.LoadInt32(&status)))
}))

func clientWith(token string) *api.Client {
	config := api.DefaultConfig()
	config.Address = net.JoinHostPort(address, "8500")
	config.Token = token
	made, err := api.NewClient(config)
	must("client", err)
	return made
}

func must(title string, err error) {
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", title, err)
		os.Exit(1)
	}
}

func backendPort() int {
	return backend.Listener.Addr().(*net.TCPAddr).Port
}

// The value without what differs from run to run.
func plain(value interface{}) interface{} {
	switch value := value.(type) {
	case map[string]interface{}:
		for key, item := range value {
			if volatile[key] {
				delete(value, key)
			} else {
				value[key] = plain(item)
			}
		}
	case []interface{}:
		for i, item := range value {
			value[i] = plain(item)
		}
	case float64:
		if int(value) == backendPort() {
			return "BACKEND"
		}
	case string:
		value = strings.ReplaceAll(value, fmt.Sprint(backendPort()), "BACKEND")
		value = strings.ReplaceAll(value, address, "AGENT")
		return indexes.ReplaceAllString(uuids.ReplaceAllString(value, "UUID"), "index N")
	}
	return value
}

func tell(title string, value interface{}, err error) {
	if err != nil {
		value = "error: " + err.Error()
	}
	text, err := json.Marshal(value)
	must(title, err)
	var read interface{}
	must(title, json.Unmarshal(text, &read))
	text, err = json.Marshal(plain(read))
	must(title, err)
	fmt.Printf("%s: %s\n", title, text)
}

// Asks until `look` holds, for what the agent does in the background.
func soon(title string, look func() bool) {
	for end := time.Now().Add(patience); !look(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			must(title, fmt.Errorf("not within %v", patience))
		}
	}
}

// Follows the health of a service by its index until `wanted` holds.
func follow(title, service string, wanted func([]*api.ServiceEntry) bool) []*api.ServiceEntry {
	options := &api.QueryOptions{WaitTime: patience}
	for end := time.Now().Add(patience); time.Now().Before(end); {
		found, meta, err := client.Health().Service(service, "", false, options)
		must(title, err)
		if wanted(found) {
			return found
		}
		options.WaitIndex = meta.LastIndex
	}
	must(title, fmt.Errorf("not within %v", patience))
	return nil
}

func statusIs(wanted string) func([]*api.ServiceEntry) bool {
	return func(found []*api.ServiceEntry) bool {
		return len(found) > 0 && found[0].Checks.AggregatedStatus() == wanted
	}
}

func start() {
	soon("leader", func() bool { leader, err := client.Status().Leader(); return err == nil && leader != "" })
	soon("own node", func() bool {
		nodes, _, err := client.Catalog().Nodes(nil)
		return err == nil && len(nodes) == 1 && nodes[0].TaggedAddresses["wan"] != ""
	})
	name, err := client.Agent().NodeName()
	tell("node name", name, err)
	self, err := client.Agent().Self()
	must("self", err)
	config, telemetry := self["DebugConfig"], self["DebugConfig"]["Telemetry"].(map[string]interface{})
	tell("configuration", []interface{}{config["DNSPort"], config["HTTPPort"], config["HTTPSPort"], telemetry["MetricsPrefix"], telemetry["FilterDefault"]}, nil)
	peers, err := client.Status().Peers()
	tell("peers", len(peers), err)
	datacenters, err := client.Catalog().Datacenters()
	tell("datacenters", datacenters, err)
	members, err := client.Agent().Members(false)
	must("members", err)
	tell("members", []interface{}{members[0].Name, members[0].Status, members[0].Tags["role"]}, nil)
}

func services() {
	registration := &api.AgentServiceRegistration{
		ID: "web-1", Name: "web", Tags: []string{"go", "v1"}, Address: "127.0.0.1", Port: backendPort(),
		Meta: map[string]string{"by": "go"}, Weights: &api.AgentWeights{Passing: 5, Warning: 2},
		TaggedAddresses: map[string]api.ServiceAddress{"lan": {Address: "127.0.0.1", Port: backendPort()}},
		Checks: api.AgentServiceChecks{
			{Name: "answers", HTTP: backend.URL, Interval: "1s", Timeout: "2s", Status: "critical"},
			{Name: "beats", TTL: "60s", Status: "passing"},
		},
	}
	tell("register", nil, client.Agent().ServiceRegister(registration))
	tell("passing", follow("passing", "web", statusIs("passing")), nil)
	atomic.StoreInt32(&status, http.StatusInternalServerError)
	tell("critical", follow("critical", "web", statusIs("critical"))[0].Checks.AggregatedStatus(), nil)
	state, info, err := client.Agent().AgentHealthServiceByID("web-1")
	tell("health by id", []interface{}{state, info.Service}, err)
	atomic.StoreInt32(&status, http.StatusOK)
	follow("passing again", "web", statusIs("passing"))
	state, infos, err := client.Agent().AgentHealthServiceByName("web")
	tell("health by name", []interface{}{state, len(infos)}, err)

	service, _, err := client.Agent().Service("web-1", nil)
	tell("one service", service, err)
	local, err := client.Agent().ServicesWithFilter(`"go" in Tags and Meta.by == "go"`)
	tell("filtered", local, err)
	wrong, err := client.Agent().ServicesWithFilter(`Tags ==`)
	tell("filter with a mistake", len(wrong), shortened(err))
	tell("beat", nil, client.Agent().UpdateTTL("service:web-1:2", "slow today", "warn"))
	tell("warning", follow("warning", "web", statusIs("warning"))[0].Checks, nil)
	tell("maintenance", nil, client.Agent().EnableServiceMaintenance("web-1", "new disk"))
	tell("in maintenance", follow("in maintenance", "web", statusIs("maintenance"))[0].Checks.AggregatedStatus(), nil)
	tell("maintenance ends", nil, client.Agent().DisableServiceMaintenance("web-1"))
	tell("beat again", nil, client.Agent().PassTTL("service:web-1:2", "fine"))
	follow("fine", "web", statusIs("passing"))

	found, _, err := client.Catalog().ServiceMultipleTags("web", []string{"v1", "go"}, nil)
	tell("catalog", found, err)
	names, _, err := client.Catalog().Services(nil)
	for _, tags := range names {
		sort.Strings(tags) // Consul has them in another order each time.
	}
	tell("services", names, err)
	node, _, err := client.Catalog().Node("story", nil)
	must("node", err)
	tell("node", node.Services["web-1"], nil)
	list, _, err := client.Health().State("any", nil)
	must("checks", err)
	var checks []string
	for _, check := range list {
		checks = append(checks, check.CheckID+" "+check.Status)
	}
	sort.Strings(checks)
	tell("checks", checks, nil)
}

// An error's first line, without the positions that a parser names.
func shortened(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%.40s", err.Error())
}

func foreignNode() {
	_, err := client.Catalog().Register(&api.CatalogRegistration{
		Node: "printer", Address: "192.0.2.7", NodeMeta: map[string]string{"external-node": "true"},
		Service: &api.AgentService{Service: "print", Port: 631},
		Checks:  api.HealthChecks{{Node: "printer", CheckID: "ink", Name: "ink", Status: "passing", ServiceID: "print"}},
	}, nil)
	tell("foreign node", nil, err)
	found, _, err := client.Health().Service("print", "", true, &api.QueryOptions{NodeMeta: map[string]string{"external-node": "true"}})
	tell("foreign service", found, err)
	_, err = client.Catalog().Deregister(&api.CatalogDeregistration{Node: "printer"}, nil)
	tell("foreign node goes", nil, err)
}

func keys() {
	kv := client.KV()
	pair, _, err := kv.Get("go/missing", nil)
	tell("missing key", pair, err)
	_, err = kv.Put(&api.KVPair{Key: "go/ünï cödé?&=", Value: []byte("{}\x00"), Flags: 1 << 63}, nil)
	tell("put", nil, err)
	pair, _, err = kv.Get("go/ünï cödé?&=", nil)
	tell("get", pair, err)
	pair.Value = []byte("second")
	done, _, err := kv.CAS(pair, nil)
	tell("cas", done, err)
	done, _, err = kv.CAS(pair, nil)
	tell("cas with an old index", done, err)
	_, err = kv.Put(&api.KVPair{Key: "/leading", Value: nil}, nil)
	tell("leading slash", nil, err)
	names, _, err := kv.Keys("go/", "/", nil)
	tell("keys", names, err)

	done, answer, _, err := client.Txn().Txn(api.TxnOps{
		{KV: &api.KVTxnOp{Verb: api.KVSet, Key: "go/a", Value: []byte("1")}},
		{KV: &api.KVTxnOp{Verb: api.KVGet, Key: "go/a"}},
	}, nil)
	tell("transaction", []interface{}{done, answer}, err)
	done, answer, _, err = client.Txn().Txn(api.TxnOps{
		{KV: &api.KVTxnOp{Verb: api.KVSet, Key: "go/b", Value: []byte("1")}},
		{KV: &api.KVTxnOp{Verb: api.KVCheckIndex, Key: "go/a", Index: 1}},
	}, nil)
	tell("transaction that fails", []interface{}{done, answer}, err)
	list, _, err := kv.List("go/", nil)
	tell("list", list, err)
	_, err = kv.DeleteTree("go/", nil)
	tell("delete", nil, err)
}

func locks() {
	lock, err := client.LockOpts(&api.LockOptions{Key: "locks/go", Value: []byte("first"), SessionTTL: "15s", SessionName: "go"})
	must("lock", err)
	lost, err := lock.Lock(nil)
	tell("locked", lost != nil, err)
	pair, _, err := client.KV().Get("locks/go", nil)
	tell("lock's key", pair, err)
	rival, err := client.LockOpts(&api.LockOptions{Key: "locks/go", LockTryOnce: true, LockWaitTime: 100 * time.Millisecond})
	must("rival", err)
	taken, err := rival.Lock(nil)
	tell("a rival", taken != nil, err)
	tell("unlock", nil, lock.Unlock())
	<-lost
	tell("lock goes", nil, lock.Destroy())

	semaphore, err := client.SemaphorePrefix("slots/go", 2)
	must("semaphore", err)
	lost, err = semaphore.Acquire(nil)
	tell("slot", lost != nil, err)
	tell("slot given back", nil, semaphore.Release())

	id, _, err := client.Session().Create(&api.SessionEntry{Name: "job", TTL: "20s", Behavior: api.SessionBehaviorDelete}, nil)
	must("session", err)
	renewed, _, err := client.Session().Renew(id, nil)
	must("renew", err)
	tell("renewed", []interface{}{renewed.Name, renewed.TTL, renewed.Behavior, renewed.NodeChecks}, nil)
	_, err = client.Session().Destroy(id, nil)
	tell("session goes", nil, err)
	gone, _, err := client.Session().Info(id, nil)
	tell("session is gone", gone, err)
}

func access() {
	acl := client.ACL()
	policy, _, err := acl.PolicyCreate(&api.ACLPolicy{Name: "reader", Description: "reads go/", Rules: `key_prefix "go/" { policy = "read" }`}, nil)
	tell("policy", policy, err)
	_, _, err = acl.PolicyCreate(&api.ACLPolicy{Name: "reader"}, nil)
	tell("policy again", nil, err)
	role, _, err := acl.RoleCreate(&api.ACLRole{Name: "readers", Policies: []*api.ACLRolePolicyLink{{Name: "reader"}}}, nil)
	tell("role", role, err)
	token, _, err := acl.TokenCreate(&api.ACLToken{Description: "for go", Roles: []*api.ACLTokenRoleLink{{Name: "readers"}},
		ServiceIdentities: []*api.ACLServiceIdentity{{ServiceName: "web"}}}, nil)
	tell("token", token, err)
	reader := clientWith(token.SecretID)
	own, _, err := reader.ACL().TokenReadSelf(nil)
	tell("own token", own, err)
	_, err = reader.KV().Put(&api.KVPair{Key: "go/a"}, nil)
	tell("a write by a reader", nil, err)
	pair, _, err := reader.KV().Get("go/a", nil)
	tell("a read by a reader", pair, err)
	_, _, err = clientWith("11111111-2222-3333-4444-555555555555").KV().Get("go/a", nil)
	tell("an unknown token", nil, err)
	clone, _, err := acl.TokenClone(token.AccessorID, "copy", nil)
	tell("clone", clone, err)
	tokens, _, err := acl.TokenList(nil)
	tell("tokens", len(tokens), err)
	for _, made := range []string{token.AccessorID, clone.AccessorID} {
		_, err = acl.TokenDelete(made, nil)
		tell("token goes", nil, err)
	}
	_, err = acl.RoleDelete(role.ID, nil)
	tell("role goes", nil, err)
	_, err = acl.PolicyDelete(policy.ID, nil)
	tell("policy goes", nil, err)
	policies, _, err := acl.PolicyList(nil)
	// Consul 1.8 does not have the read-only policy.
	var common []*api.ACLPolicyListEntry
	for _, entry := range policies {
		if entry.Name != "builtin/global-read-only" {
			common = append(common, entry)
		}
	}
	tell("policies", common, err)
}

func queries() {
	query := client.PreparedQuery()
	id, _, err := query.Create(&api.PreparedQueryDefinition{Name: "go-web", Service: api.ServiceQuery{Service: "web", OnlyPassing: true, Tags: []string{"go"}},
		DNS: api.QueryDNSOptions{TTL: "5s"}}, nil)
	must("query", err)
	read, _, err := query.Get(id, nil)
	tell("query", read, err)
	answer, _, err := query.Execute("go-web", nil)
	must("execute", err)
	tell("execute", []interface{}{answer.Service, answer.Datacenter, answer.DNS, len(answer.Nodes)}, nil)
	_, err = query.Delete(id, nil)
	tell("query goes", nil, err)
}

func mesh() {
	entries := client.ConfigEntries()
	for _, entry := range []api.ConfigEntry{
		&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "db", Protocol: "http", MeshGateway: api.MeshGatewayConfig{Mode: api.MeshGatewayModeLocal}},
		&api.ProxyConfigEntry{Kind: api.ProxyDefaults, Name: api.ProxyConfigGlobal, Config: map[string]interface{}{"a": 1.5, "b": []string{"c", "d"}}},
		&api.ServiceResolverConfigEntry{Kind: api.ServiceResolver, Name: "db", DefaultSubset: "v1", ConnectTimeout: 15 * time.Second,
			Subsets:  map[string]api.ServiceResolverSubset{"v1": {Filter: "Service.Meta.version == v1"}, "v2": {OnlyPassing: true}},
			Failover: map[string]api.ServiceResolverFailover{"*": {Datacenters: []string{"dc2"}}}},
		&api.ServiceSplitterConfigEntry{Kind: api.ServiceSplitter, Name: "db",
			Splits: []api.ServiceSplit{{Weight: 33.33, ServiceSubset: "v1"}, {Weight: 66.67, ServiceSubset: "v2"}}},
		&api.ServiceRouterConfigEntry{Kind: api.ServiceRouter, Name: "db", Routes: []api.ServiceRoute{{
			Match:       &api.ServiceRouteMatch{HTTP: &api.ServiceRouteHTTPMatch{PathPrefix: "/new"}},
			Destination: &api.ServiceRouteDestination{ServiceSubset: "v2", RequestTimeout: time.Minute, PrefixRewrite: "/"}}}},
		&api.ServiceSplitterConfigEntry{Kind: api.ServiceSplitter, Name: "none"},
	} {
		done, _, err := entries.Set(entry, nil)
		tell("entry "+entry.GetKind(), done, err)
		read, _, err := entries.Get(entry.GetKind(), entry.GetName(), nil)
		tell("entry as it is", read, err)
	}
	list, _, err := entries.List(api.ServiceDefaults, nil)
	must("entries", err)
	tell("entries", list, err)
	done, _, err := entries.CAS(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "db", Protocol: "http2"}, 1, nil)
	tell("entry with an old index", done, err)
	done, _, err = entries.CAS(&api.ServiceConfigEntry{Kind: api.ServiceDefaults, Name: "db", Protocol: "grpc"}, list[0].GetModifyIndex(), nil)
	tell("entry with its index", done, err)
	chain, _, err := client.DiscoveryChain().Get("db", &api.DiscoveryChainOptions{OverrideConnectTimeout: time.Second}, nil)
	must("chain", err)
	tell("chain", []interface{}{chain.Chain.Protocol, chain.Chain.StartNode, chain.Chain.Nodes, len(chain.Chain.Targets)}, nil)

	connect := client.Connect()
	allows, _, err := connect.IntentionCreate(&api.Intention{SourceName: "web", DestinationName: "db", Action: api.IntentionActionAllow, Meta: map[string]string{"a": "b"}}, nil)
	must("intention", err)
	_, _, err = connect.IntentionCreate(&api.Intention{SourceName: "*", DestinationName: "db", Action: api.IntentionActionDeny}, nil)
	must("intention", err)
	intentions, _, err := connect.Intentions(nil)
	must("intentions", err)
	var lines []string
	for _, intention := range intentions {
		lines = append(lines, fmt.Sprint(intention, intention.Precedence, intention.Meta))
	}
	tell("intentions", lines, err)
	allowed, _, err := connect.IntentionCheck(&api.IntentionCheck{Source: "api", Destination: "db"}, nil)
	tell("a service that is not let in", allowed, err)
	matching, _, err := connect.IntentionMatch(&api.IntentionMatch{By: api.IntentionMatchDestination, Names: []string{"db", "other"}}, nil)
	must("match", err)
	tell("matching", []int{len(matching["db"]), len(matching["other"])}, nil)
	_, err = connect.IntentionUpdate(&api.Intention{ID: allows, SourceName: "web", DestinationName: "db", Action: api.IntentionActionDeny}, nil)
	tell("an intention changes", nil, err)
	changed, _, err := connect.IntentionGet(allows, nil)
	must("intention", err)
	tell("changed", changed.Action, nil)

	roots, _, err := connect.CARoots(nil)
	must("roots", err)
	tell("roots", []interface{}{len(roots.Roots), roots.Roots[0].Active, roots.ActiveRootID == roots.Roots[0].ID}, nil)
	leaf, _, err := client.Agent().ConnectCALeaf("web", nil)
	must("leaf", err)
	_, err = tls.X509KeyPair([]byte(leaf.CertPEM), []byte(leaf.PrivateKeyPEM))
	tell("certificate", []interface{}{leaf.Service, leaf.ServiceURI[len(leaf.ServiceURI)-30:]}, err)
	verdict, err := client.Agent().ConnectAuthorize(&api.AgentAuthorizeParams{Target: "db", ClientCertURI: leaf.ServiceURI, ClientCertSerial: leaf.SerialNumber})
	tell("authorized", verdict, err)
	config, _, err := connect.CAGetConfig(nil)
	must("authority", err)
	parsed, err := api.ParseConsulCAConfig(config.Config)
	must("authority", err)
	tell("authority", []interface{}{config.Provider, parsed.LeafCertTTL.String()}, nil)
	config.Config["LeafCertTTL"] = "48h"
	_, err = connect.CASetConfig(config, nil)
	tell("authority changes", nil, err)
	for _, kind := range []string{api.ServiceRouter, api.ServiceSplitter, api.ServiceResolver} {
		_, err = entries.Delete(kind, "db", nil)
		tell("entry goes", nil, err)
	}
}

func operations() {
	raft, err := client.Operator().RaftGetConfiguration(nil)
	must("raft", err)
	tell("raft", []interface{}{raft.Servers[0].Node, raft.Servers[0].Leader, raft.Servers[0].Voter}, nil)
	health, err := client.Operator().AutopilotServerHealth(nil)
	must("autopilot", err)
	tell("autopilot", []interface{}{health.Healthy, health.FailureTolerance, len(health.Servers)}, nil)
	coordinates, _, err := client.Coordinate().Nodes(nil)
	tell("coordinates", len(coordinates) <= 1, err)
	event, _, err := client.Event().Fire(&api.UserEvent{Name: "deploy", Payload: []byte("v2")}, nil)
	must("event", err)
	soon("event", func() bool {
		events, _, err := client.Event().List("deploy", nil)
		return err == nil && len(events) == 1 && events[0].ID == event
	})

	_, err = client.KV().Put(&api.KVPair{Key: "saved", Value: []byte("yes")}, nil)
	must("put", err)
	snapshot, _, err := client.Snapshot().Save(nil)
	must("snapshot", err)
	var saved bytes.Buffer
	_, err = saved.ReadFrom(snapshot)
	must("snapshot", err)
	snapshot.Close()
	_, err = client.KV().Delete("saved", nil)
	must("delete", err)
	tell("restore", nil, client.Snapshot().Restore(nil, &saved))
	pair, _, err := client.KV().Get("saved", nil)
	tell("restored", pair, err)
}

func main() {
	start()
	services()
	foreignNode()
	keys()
	locks()
	access()
	queries()
	mesh()
	operations()
	tell("deregister", nil, client.Agent().ServiceDeregister("web-1"))
	follow("gone", "web", func(found []*api.ServiceEntry) bool { return len(found) == 0 })
}
