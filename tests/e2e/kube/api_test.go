package kube

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/etcd-parallax/parallax/internal/testutil"
	"github.com/etcd-parallax/parallax/tests/framework/wait"
)

// requestTimeout limits a single HTTP request to kube-apiserver.
const requestTimeout = 30 * time.Second

// An object is a Kubernetes object, or a part of one, as decoded from JSON.
type object = map[string]any

// An apiClient is a minimal REST client for kube-apiserver.
type apiClient struct {
	baseURL    string
	httpClient *http.Client
}

func newAPIClient(baseURL string, ca *testutil.CA, clientCert testutil.KeyPair) *apiClient {
	transport := &http.Transport{TLSClientConfig: ca.ClientTLS(clientCert), ForceAttemptHTTP2: true}
	return &apiClient{baseURL: baseURL, httpClient: &http.Client{Transport: transport}}
}

// checkReady returns an error unless the API server's /readyz check passes.
// That check includes whether the API server can reach etcd.
func (c *apiClient) checkReady(ctx context.Context) error {
	status, body, err := c.send(ctx, http.MethodGet, "/readyz", nil)
	if err == nil && status != http.StatusOK {
		err = fmt.Errorf("/readyz: %d %s", status, body)
	}
	return err
}

// send sends a single request, without retries, and returns the status code and
// the response body. If body is not nil, it is sent as JSON.
func (c *apiClient) send(ctx context.Context, method, path string, body any) (status int, respBody []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	var reqBody []byte
	if body != nil {
		reqBody, err = json.Marshal(body)
		if err != nil {
			return 0, nil, err
		}
	}
	req, err := http.NewRequestWithContext(ctx, method, c.baseURL+path, bytes.NewReader(reqBody))
	if err != nil {
		return 0, nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		req.Header.Set("Content-Type", "application/merge-patch+json")
	}

	resp, err := c.httpClient.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	respBody, err = io.ReadAll(resp.Body)
	return resp.StatusCode, respBody, err
}

// sendWithRetry is like send, but retries after network errors and after 5xx
// and 429 responses, much as client-go does. It decodes a successful response
// into out, unless out is nil.
//
// Any other status of 300 or above is an error, unless it is listed in
// allowedStatuses. Callers that create objects allow 409 Conflict, which means
// that an earlier attempt has reached etcd.
func (c *apiClient) sendWithRetry(
	ctx context.Context, method, path string, body, out any, allowedStatuses ...int,
) (status int, err error) {
	err = wait.Until(ctx, method+" "+path, func() error {
		var respBody []byte
		var err error
		status, respBody, err = c.send(ctx, method, path, body)
		if err != nil {
			return err
		}
		if status >= 500 || status == http.StatusTooManyRequests {
			return fmt.Errorf("status %d: %s", status, respBody)
		}
		if slices.Contains(allowedStatuses, status) {
			return nil
		}
		if status >= 300 {
			return wait.Permanent(fmt.Errorf("status %d: %s", status, respBody))
		}
		if out != nil {
			return json.Unmarshal(respBody, out)
		}
		return nil
	})
	return status, err
}

// create adds an object that has only a name to the collection at path.
func (c *apiClient) create(ctx context.Context, path, name string) error {
	body := object{"metadata": object{"name": name}}
	_, err := c.sendWithRetry(ctx, http.MethodPost, path, body, nil, http.StatusConflict)
	return err
}

// get decodes the object at path into out. It does not retry.
func (c *apiClient) get(ctx context.Context, path string, out any) error {
	status, body, err := c.send(ctx, http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return fmt.Errorf("status %d: %s", status, body)
	}
	return json.Unmarshal(body, out)
}

// list returns the resource version of each object at path, by name. It does not retry.
func (c *apiClient) list(ctx context.Context, path string) (map[string]string, error) {
	var list struct {
		Items []struct {
			Metadata struct{ Name, ResourceVersion string }
		}
	}
	if err := c.get(ctx, path, &list); err != nil {
		return nil, err
	}
	versions := make(map[string]string)
	for _, item := range list.Items {
		versions[item.Metadata.Name] = item.Metadata.ResourceVersion
	}
	return versions, nil
}
