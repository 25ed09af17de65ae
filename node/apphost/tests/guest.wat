;; A wasi:http component for tests. The letter after the first slash selects what it does:
;; /loop, /allocate without end, /trap, /none (returns without a response), /sleep for ever,
;; /cut (traps within the body), /big (takes 40 MiB and 2,000 resources first).
;; /download and /export send without end. /export and /memory take 8 MiB first.
;; /first writes 500 kB before it hands over the response.
;; /write passes its own path to wasi:logging 2,000 times, with an escape character.
;; Otherwise it answers "hello".
(component
  (import "wasi:io/error@0.2.0" (instance $errors (export "error" (type (sub resource)))))
  (alias export $errors "error" (type $error))
  (import "wasi:io/poll@0.2.0" (instance $poll
    (export "pollable" (type $pollable (sub resource)))
    (export "[method]pollable.block" (func (param "self" (borrow $pollable))))))
  (alias export $poll "pollable" (type $pollable))
  (import "wasi:clocks/monotonic-clock@0.2.0" (instance $clock
    (export "subscribe-duration" (func (param "when" u64) (result (own $pollable))))))
  (import "wasi:io/streams@0.2.0" (instance $streams
    (export "output-stream" (type $stream (sub resource)))
    (type $failure' (variant (case "last-operation-failed" (own $error)) (case "closed")))
    (export "stream-error" (type $failure (eq $failure')))
    (export "[method]output-stream.write" (func
      (param "self" (borrow $stream)) (param "contents" (list u8))
      (result (result (error $failure)))))
    (export "[method]output-stream.blocking-write-and-flush" (func
      (param "self" (borrow $stream)) (param "contents" (list u8))
      (result (result (error $failure)))))))
  (alias export $streams "output-stream" (type $stream))
  (import "wasi:cli/stdout@0.2.0" (instance $stdout
    (export "get-stdout" (func (result (own $stream))))))
  (import "wasi:logging/logging@0.1.0-draft" (instance $logging
    (type $level' (enum "trace" "debug" "info" "warn" "error" "critical"))
    (export "level" (type $level (eq $level')))
    (export "log" (func (param "level" $level) (param "context" string) (param "message" string)))))
  (import "wasi:http/types@0.2.0" (instance $http
    (export "fields" (type $fields (sub resource)))
    (export "incoming-request" (type $request (sub resource)))
    (export "outgoing-response" (type $response (sub resource)))
    (export "outgoing-body" (type $body (sub resource)))
    (export "response-outparam" (type $out (sub resource)))
    (type $dns' (record (field "rcode" (option string)) (field "info-code" (option u16))))
    (export "DNS-error-payload" (type $dns (eq $dns')))
    (type $tls' (record (field "alert-id" (option u8)) (field "alert-message" (option string))))
    (export "TLS-alert-received-payload" (type $tls (eq $tls')))
    (type $size' (record (field "field-name" (option string)) (field "field-size" (option u32))))
    (export "field-size-payload" (type $size (eq $size')))
    (type $code' (variant
      (case "DNS-timeout") (case "DNS-error" $dns) (case "destination-not-found")
      (case "destination-unavailable") (case "destination-IP-prohibited")
      (case "destination-IP-unroutable") (case "connection-refused")
      (case "connection-terminated") (case "connection-timeout") (case "connection-read-timeout")
      (case "connection-write-timeout") (case "connection-limit-reached")
      (case "TLS-protocol-error") (case "TLS-certificate-error") (case "TLS-alert-received" $tls)
      (case "HTTP-request-denied") (case "HTTP-request-length-required")
      (case "HTTP-request-body-size" (option u64)) (case "HTTP-request-method-invalid")
      (case "HTTP-request-URI-invalid") (case "HTTP-request-URI-too-long")
      (case "HTTP-request-header-section-size" (option u32))
      (case "HTTP-request-header-size" (option $size))
      (case "HTTP-request-trailer-section-size" (option u32))
      (case "HTTP-request-trailer-size" $size) (case "HTTP-response-incomplete")
      (case "HTTP-response-header-section-size" (option u32))
      (case "HTTP-response-header-size" $size) (case "HTTP-response-body-size" (option u64))
      (case "HTTP-response-trailer-section-size" (option u32))
      (case "HTTP-response-trailer-size" $size)
      (case "HTTP-response-transfer-coding" (option string))
      (case "HTTP-response-content-coding" (option string)) (case "HTTP-response-timeout")
      (case "HTTP-upgrade-failed") (case "HTTP-protocol-error") (case "loop-detected")
      (case "configuration-error") (case "internal-error" (option string))))
    (export "error-code" (type $code (eq $code')))
    (export "[constructor]fields" (func (result (own $fields))))
    (export "[constructor]outgoing-response" (func
      (param "headers" (own $fields)) (result (own $response))))
    (export "[method]incoming-request.path-with-query" (func
      (param "self" (borrow $request)) (result (option string))))
    (export "[method]outgoing-response.body" (func
      (param "self" (borrow $response)) (result (result (own $body)))))
    (export "[method]outgoing-body.write" (func
      (param "self" (borrow $body)) (result (result (own $stream)))))
    (export "[static]response-outparam.set" (func
      (param "param" (own $out)) (param "response" (result (own $response) (error $code)))))))
  (alias export $http "incoming-request" (type $request))
  (alias export $http "response-outparam" (type $out))

  (core module $heap
    (memory (export "memory") 1)
    (data (i32.const 64) "hello")
    (data (i32.const 80) "a\1b\n")
    (func (export "realloc") (param i32 i32 i32 i32) (result i32) (i32.const 1024)))
  (core instance $heap (instantiate $heap))
  (alias core export $heap "memory" (core memory $m))
  (alias core export $heap "realloc" (core func $realloc))
  (core func $block (canon lower (func $poll "[method]pollable.block")))
  (core func $timer (canon lower (func $clock "subscribe-duration")))
  (core func $stdout (canon lower (func $stdout "get-stdout")))
  (core func $write
    (canon lower (func $streams "[method]output-stream.blocking-write-and-flush") (memory $m)))
  (core func $put (canon lower (func $streams "[method]output-stream.write") (memory $m)))
  (core func $log (canon lower (func $logging "log") (memory $m)))
  (core func $fields (canon lower (func $http "[constructor]fields")))
  (core func $response (canon lower (func $http "[constructor]outgoing-response")))
  (core func $path (canon lower (func $http "[method]incoming-request.path-with-query")
    (memory $m) (realloc $realloc)))
  (core func $body (canon lower (func $http "[method]outgoing-response.body") (memory $m)))
  (core func $stream (canon lower (func $http "[method]outgoing-body.write") (memory $m)))
  (core func $set (canon lower (func $http "[static]response-outparam.set") (memory $m)))

  (core module $main
    (import "heap" "memory" (memory 1))
    (import "" "block" (func $block (param i32)))
    (import "" "timer" (func $timer (param i64) (result i32)))
    (import "" "stdout" (func $stdout (result i32)))
    (import "" "write" (func $write (param i32 i32 i32 i32)))
    (import "" "put" (func $put (param i32 i32 i32 i32)))
    (import "" "log" (func $log (param i32 i32 i32 i32 i32)))
    (import "" "fields" (func $fields (result i32)))
    (import "" "response" (func $response (param i32) (result i32)))
    (import "" "path" (func $path (param i32 i32)))
    (import "" "body" (func $body (param i32 i32)))
    (import "" "stream" (func $stream (param i32 i32)))
    (import "" "set" (func $set (param i32 i32 i32 i32 i64 i32 i32 i32 i32)))
    (func $is (param i32) (result i32) (i32.eq (local.get 0) (i32.load8_u (i32.const 1025))))
    (func $greet (param i32) (call $write (local.get 0) (i32.const 64) (i32.const 5) (i32.const 0)))
    (func (export "handle") (param $request i32) (param $out i32) (local $response i32)
      (local $sink i32) (local $count i32)
      (call $path (local.get $request) (i32.const 0))
      (if (call $is (i32.const 119 (;w;))) (then (loop
        (call $log (i32.const 3) (i32.const 80) (i32.const 3)
          (i32.const 1024) (i32.load (i32.const 8)))
        (local.set $count (i32.add (local.get $count) (i32.const 1)))
        (br_if 0 (i32.lt_u (local.get $count) (i32.const 2000))))))
      (call $greet (call $stdout))
      (if (call $is (i32.const 108 (;l;))) (then (loop (br 0))))
      (if (call $is (i32.const 97 (;a;))) (then (loop (drop (memory.grow (i32.const 1))) (br 0))))
      (if (call $is (i32.const 116 (;t;))) (then unreachable))
      (if (call $is (i32.const 110 (;n;))) (then return))
      (if (call $is (i32.const 115 (;s;))) (then (call $block (call $timer (i64.const -1)))))
      (if (call $is (i32.const 98 (;b;))) (then
        (drop (memory.grow (i32.const 640)))
        (loop (br_if 0 (i32.lt_u (call $fields) (i32.const 2000))))
        (call $block (call $timer (i64.const 100_000_000)))))
      (if (i32.or (call $is (i32.const 101 (;e;))) (call $is (i32.const 109 (;m;))))
        (then (drop (memory.grow (i32.const 128)))))
      (local.set $response (call $response (call $fields)))
      (call $body (local.get $response) (i32.const 0))
      (call $stream (i32.load (i32.const 4)) (i32.const 0))
      (local.set $sink (i32.load (i32.const 4)))
      (if (call $is (i32.const 102 (;f;))) (then
        (drop (memory.grow (i32.const 8)))
        (call $put (local.get $sink) (i32.const 2048) (i32.const 500_000) (i32.const 0))))
      (call $set (local.get $out) (i32.const 0) (local.get $response)
        (i32.const 0) (i64.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0))
      (call $greet (local.get $sink))
      (if (i32.or (call $is (i32.const 100 (;d;))) (call $is (i32.const 101 (;e;)))) (then (loop
        (call $write (local.get $sink) (i32.const 2048) (i32.const 4096) (i32.const 0))
        (br_if 0 (i32.eqz (i32.load8_u (i32.const 0)))))))
      (if (call $is (i32.const 99 (;c;))) (then
        (call $block (call $timer (i64.const 100_000_000)))
        unreachable))))
  (core instance $main (instantiate $main (with "heap" (instance $heap)) (with "" (instance
    (export "block" (func $block)) (export "timer" (func $timer)) (export "stdout" (func $stdout))
    (export "write" (func $write)) (export "fields" (func $fields)) (export "path" (func $path))
    (export "response" (func $response)) (export "body" (func $body))
    (export "log" (func $log))
    (export "put" (func $put)) (export "stream" (func $stream)) (export "set" (func $set))))))
  (func $handle (param "request" (own $request)) (param "response-out" (own $out))
    (canon lift (core func $main "handle")))
  (instance $handler (export "handle" (func $handle)))
  (export "wasi:http/incoming-handler@0.2.0" (instance $handler)))
