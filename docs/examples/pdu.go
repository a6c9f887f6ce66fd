// The driver of docs/integrate/drivers.md in Go. In a module named pdu, beside a copy of driver.proto:
//
//	protoc --go_out=. --go-grpc_out=. --go_opt=Mdriver.proto=./pb --go-grpc_opt=Mdriver.proto=./pb driver.proto
//	go mod tidy && go build && ./pdu /run/pdu/driver.sock
package main

import (
	"context"
	"encoding/json"
	"log"
	"net"
	"os"
	"syscall"

	"google.golang.org/grpc"

	"pdu/pb"
)

type pdu struct {
	pb.UnimplementedDriverPluginServer
}

func (pdu) Describe(context.Context, *pb.DescribeRequest) (*pb.DescribeResponse, error) {
	methods := []*pb.Method{{Name: "status"}, {Name: "cycle", Destructive: true}}
	return &pb.DescribeResponse{ProtocolVersion: 1, Name: "pdu", Version: "1.0", Methods: methods}, nil
}

func (pdu) Invoke(_ context.Context, request *pb.InvokeRequest) (*pb.InvokeResponse, error) {
	var input struct{ Outlet *int }
	if json.Unmarshal([]byte(request.InputJson), &input) != nil || input.Outlet == nil {
		return &pb.InvokeResponse{Reason: "bad-input", Message: "outlet must be a whole number"}, nil
	}
	if request.Method == "cycle" {
		log.Println("cycling", *input.Outlet)
		return &pb.InvokeResponse{}, nil
	}
	output, err := json.Marshal(map[string]any{"outlet": *input.Outlet, "on": true})
	return &pb.InvokeResponse{OutputJson: string(output)}, err
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: pdu SOCKET")
	}
	syscall.Umask(0o077)  // no other user may connect
	os.Remove(os.Args[1]) // the socket of the last run
	listener, err := net.Listen("unix", os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer()
	pb.RegisterDriverPluginServer(server, pdu{})
	log.Fatal(server.Serve(listener))
}
