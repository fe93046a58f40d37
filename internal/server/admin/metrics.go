package admin

import (
	"bytes"
	"maps"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/expfmt"
	"golang.org/x/time/rate"
)

const (
	// Beyond this rate, scrapes get a response that is up to maxScrapeAge old.
	freshScrapesPerSecond = 5
	freshScrapeBurst      = 20
	maxScrapeAge          = time.Second

	// Negotiation allocates and sorts an entry for each media type, so it sees only the start of
	// the Accept header. Prometheus lists its preferred formats first.
	maxAcceptBytes = 512
)

// A scrapeCache bounds how often metrics are gathered and encoded, however many scrapers
// there are, and makes none of them wait in a queue.
type scrapeCache struct {
	next  http.Handler
	fresh *rate.Limiter

	mu        sync.Mutex
	responses map[scrapeEncoding]*recordedResponse
}

// A scrapeEncoding is the result of the content negotiation. It has few possible values.
type scrapeEncoding struct {
	format expfmt.Format
	isGzip bool
}

func newScrapeCache(next http.Handler) *scrapeCache {
	return &scrapeCache{
		next:      next,
		fresh:     rate.NewLimiter(freshScrapesPerSecond, freshScrapeBurst),
		responses: map[scrapeEncoding]*recordedResponse{},
	}
}

func (c *scrapeCache) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	response := c.responseFor(r)
	maps.Copy(w.Header(), response.header)
	w.WriteHeader(response.status)
	_, _ = w.Write(response.Bytes()) // fails if the client has disconnected
}

func (c *scrapeCache) responseFor(r *http.Request) *recordedResponse {
	accept := r.Header.Get("Accept")
	format := expfmt.Negotiate(http.Header{"Accept": {accept[:min(len(accept), maxAcceptBytes)]}})
	encoding := scrapeEncoding{format, strings.Contains(r.Header.Get("Accept-Encoding"), "gzip")}

	c.mu.Lock()
	defer c.mu.Unlock()
	response := c.responses[encoding]
	if response != nil && time.Since(response.createdAt) < maxScrapeAge && !c.fresh.Allow() {
		return response
	}

	// Nothing else of one client's request may affect the response that another gets.
	request, _ := http.NewRequest(http.MethodGet, "/metrics", http.NoBody) // the arguments are valid
	request.Header.Set("Accept", string(encoding.format))
	if encoding.isGzip {
		request.Header.Set("Accept-Encoding", "gzip")
	}
	response = &recordedResponse{header: http.Header{}, status: http.StatusOK}
	c.next.ServeHTTP(response, request)
	response.createdAt = time.Now()
	c.responses[encoding] = response
	return response
}

// A recordedResponse is an [http.ResponseWriter] that keeps what is written to it.
type recordedResponse struct {
	bytes.Buffer
	header    http.Header
	status    int
	createdAt time.Time
}

func (r *recordedResponse) Header() http.Header    { return r.header }
func (r *recordedResponse) WriteHeader(status int) { r.status = status }
