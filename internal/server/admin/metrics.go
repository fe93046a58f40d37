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
	// Scrapes within this rate and burst get fresh metrics. Additional scrapes get a cached
	// response that is at most maxScrapeAge old.
	freshScrapesPerSecond = 5
	freshScrapeBurst      = 20
	maxScrapeAge          = time.Second

	// maxAcceptBytes is how much of the Accept header is parsed. Content negotiation allocates and
	// sorts an entry for each media type, which makes a long header expensive. Truncating it is
	// harmless, because Prometheus lists its preferred formats first.
	maxAcceptBytes = 512
)

// A scrapeCache limits how often metrics are gathered and encoded. It serves excess scrapes from a
// cache instead of queuing or rejecting them, so that a flood cannot lock out the real Prometheus.
// It is safe for concurrent use.
type scrapeCache struct {
	next  http.Handler
	fresh *rate.Limiter

	// mu guards responses. It is held while gathering, so only one scrape gathers at a time, but
	// not while writing to a client. A stored response is never modified.
	mu        sync.Mutex
	responses map[scrapeEncoding]*recordedResponse
}

// A scrapeEncoding is the result of content negotiation, and the key of the cache. It has only a
// few possible values, so the cache needs no eviction.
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

// responseFor returns a fresh or cached response in the encoding that r asks for.
func (c *scrapeCache) responseFor(r *http.Request) *recordedResponse {
	accept := r.Header.Get("Accept")
	truncated := http.Header{"Accept": {accept[:min(len(accept), maxAcceptBytes)]}}
	format := expfmt.NegotiateAccept(truncated, expfmt.DefaultAcceptedFormats()...)
	encoding := scrapeEncoding{format, strings.Contains(r.Header.Get("Accept-Encoding"), "gzip")}

	c.mu.Lock()
	defer c.mu.Unlock()
	response := c.responses[encoding]
	if response != nil && time.Since(response.createdAt) < maxScrapeAge && !c.fresh.Allow() {
		return response
	}

	// Other clients may receive this response, so build a clean request that carries nothing from r
	// except the encoding.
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
