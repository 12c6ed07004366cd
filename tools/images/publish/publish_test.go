package main

import (
	"errors"
	"net/http"
	"testing"
)

// These tests open no connection. tests/publish runs the command against a registry.

func TestRegistryNeedsHost(t *testing.T) {
	for registry, isValid := range map[string]bool{
		"registry.example.com": true, "registry.example.com:5000/team/store": true, "localhost:5000": true,
		"": false, "team": false, "team/store": false, "https://registry.example.com": false,
		"registry.example.com/": false, "registry.example.com/Team": false, "registry.example.com/team:1": false,
	} {
		r := release{registry: registry, version: "1.2.3"}
		if tag, err := r.tag(chartRepository); (err == nil) != isValid {
			t.Errorf("%q gives %v, %v", registry, tag, err)
		}
	}
}

// refuser stands for the network.
type refuser struct{}

var errSent = errors.New("the request was passed on")

func (refuser) RoundTrip(*http.Request) (*http.Response, error) { return nil, errSent }

func TestPlainHTTPStaysOnThisMachine(t *testing.T) {
	for url, want := range map[string]error{
		"https://registry.example.com": errSent, "http://localhost:5000": errSent, "http://127.0.0.2:5000": errSent,
		"http://[::1]:5000": errSent, "http://192.0.2.1:5000": errPlainHTTP, "http://127.0.0.1.example.com": errPlainHTTP,
	} {
		request, err := http.NewRequest(http.MethodGet, url, nil)
		if err != nil {
			t.Fatal(err)
		}
		_, err = encryptedOnly{refuser{}}.RoundTrip(request) //nolint:bodyclose // there is no response
		if !errors.Is(err, want) {
			t.Errorf("%s gives %v, want %v", url, err, want)
		}
	}
}
