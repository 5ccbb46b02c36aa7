// Command go_sdk sends an event to a bus with the official CloudEvents SDK, in binary and in structured mode, and prints
// each event that it receives as one line of JSON.
//
//	go_sdk BUS_URL PORT
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"time"

	cloudevents "github.com/cloudevents/sdk-go/v2"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func send(client cloudevents.Client, ctx context.Context, id string) {
	event := cloudevents.NewEvent()
	event.SetID(id)
	event.SetSource("/go")
	event.SetType("order.created")
	event.SetTime(time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC))
	event.SetExtension("priority", 7)
	must(event.SetData(cloudevents.ApplicationJSON, map[string]int{"total": 120}))
	if result := client.Send(ctx, event); !cloudevents.IsACK(result) {
		log.Fatal(result)
	}
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Args[2])
	must(err)
	client, err := cloudevents.NewClientHTTP(cloudevents.WithTarget(os.Args[1]), cloudevents.WithListener(listener))
	must(err)
	send(client, cloudevents.WithEncodingBinary(context.Background()), "binary")
	send(client, cloudevents.WithEncodingStructured(context.Background()), "structured")
	must(client.StartReceiver(context.Background(), func(event cloudevents.Event) {
		line, err := json.Marshal(event)
		must(err)
		fmt.Println(string(line))
	}))
}
