package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"io"
	"log"
	"net/http"
)

type object = map[string]any

// The transport keeps its connection between slices, and uses neither a proxy nor compression.
var gateway = http.Client{Transport: &http.Transport{DisableCompression: true}}

// overGateway repeats one request to the leader's JSON gateway. Parsing the responses would add the
// same time to both systems, so it only looks for a text that shows success.
func overGateway(name, method string, request object, expected string) result {
	url, body := flag.Arg(0)+"/v3/kv/"+method, value(json.Marshal(request))
	return rateWhile("gateway: "+name, 1, forDuration(), func(_, _ int) {
		response := value(gateway.Post(url, "application/json", bytes.NewReader(body)))
		defer response.Body.Close()
		text := value(io.ReadAll(response.Body))
		if response.StatusCode != http.StatusOK || !bytes.Contains(text, []byte(expected)) {
			log.Fatalf("the response to %s lacks %s: %.200s", method, expected, text)
		}
	})
}

func jsonKey(i int) []byte {
	return []byte(smallKey(i))
}

func jsonPut(i int) object {
	return object{"key": jsonKey(i), "value": []byte(pod[:256])}
}

func jsonPuts(count int) (puts []object) {
	for i := range count {
		puts = append(puts, object{"request_put": jsonPut(i)})
	}
	return puts
}

func gatewayGet() result {
	return overGateway("gets", "range", object{"key": jsonKey(0)}, `"count":"1"`)
}

func gatewayList() result {
	span := object{"key": jsonKey(0), "range_end": jsonKey(100)}
	return overGateway("lists of 100 keys", "range", span, `"count":"100"`)
}

func gatewayPut() result {
	return overGateway("puts", "put", jsonPut(0), `"revision"`)
}

func gatewayCompare() result {
	exists := object{"key": jsonKey(0), "target": "VERSION", "result": "GREATER", "version": 0}
	txn := object{"compare": []object{exists}, "success": jsonPuts(1)}
	return overGateway("compare and put", "txn", txn, `"succeeded":true`)
}

func gatewayTxn() result {
	return overGateway("transactions of 100 puts", "txn", object{"success": jsonPuts(100)}, `"succeeded":true`)
}
