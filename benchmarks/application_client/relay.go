package main

import (
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"time"
)

// relay forwards each FROM=TO pair of loopback ports with a round-trip delay, until its input ends.
func relay(roundTrip time.Duration, pairs []string) {
	for _, pair := range pairs {
		from, to, _ := strings.Cut(pair, "=")
		listener, err := net.Listen("tcp", "127.0.0.1:"+from)
		must(err)
		go func() {
			for {
				near, err := listener.Accept()
				must(err)
				far, err := net.Dial("tcp", "127.0.0.1:"+to)
				if err != nil {
					near.Close()
					continue
				}
				go copyLate(far, near, roundTrip/2)
				go copyLate(near, far, roundTrip/2)
			}
		}()
	}
	fmt.Println("listening")
	io.Copy(io.Discard, os.Stdin)
}

func copyLate(to, from net.Conn, delay time.Duration) {
	type chunk struct {
		data []byte
		due  time.Time
	}
	chunks := make(chan chunk, 4096)
	go func() {
		defer close(chunks)
		buffer := make([]byte, 64<<10)
		for {
			size, err := from.Read(buffer)
			if err != nil {
				return
			}
			chunks <- chunk{append([]byte(nil), buffer[:size]...), time.Now().Add(delay)}
		}
	}()
	defer to.Close()
	for each := range chunks {
		time.Sleep(time.Until(each.due))
		to.Write(each.data) // after an error, the other direction closes `from`
	}
}
