-- The requests of wrk: what a page sends with `fetch`, for 1,000 keys in turn.
local headers = {
  ["Content-Type"] = "application/json",
  ["Accept"] = "*/*",
  ["Accept-Encoding"] = "gzip, deflate, br",
  ["Accept-Language"] = "en-US,en;q=0.9",
  ["Cookie"] = "session=0123456789abcdef",
  ["Host"] = "localhost",
  ["Origin"] = "http://localhost",
  ["Sec-Fetch-Mode"] = "cors",
  ["Sec-Fetch-Site"] = "same-origin",
  ["User-Agent"] = "Mozilla/5.0 (X11; Linux x86_64)",
}
local requests, last = {}, 0

function init()
  for number = 1, 1000 do
    requests[number] = wrk.format("POST", wrk.path .. "?key=k" .. number, headers, '{"by": 1}')
  end
end

function request()
  last = last % #requests + 1
  return requests[last]
end
