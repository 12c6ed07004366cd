-- Lists and watches all keys over JSON, at whichever of its arguments is the URL of the primary.
-- Like the clients in OpenResty, it keeps revisions as numbers, and encodes them with lua-cjson.
local json = require("cjson")
local all_keys = "AA=="
local revision -- the last one seen; nil if a list is due

io.stdout:setvbuf("line")

local function report(what, url, at, keys)
	print(string.format("%s %s %.0f %s", what, url, at, keys))
end

-- curl returns the lines of a response. The time limit also ends each watch.
local function curl(arguments)
	local pipe = assert(io.popen("curl --silent --fail --noproxy '*' --max-time 2 " .. arguments))
	local text = pipe:read("*a")
	pipe:close()
	return text:gmatch("[^\n]+")
end

-- post returns the whole messages of a response.
local function post(url, request)
	local messages = {}
	for line in curl(string.format("--data '%s' %s", json.encode(request), url)) do
		local is_whole, message = pcall(json.decode, line)
		if is_whole then
			table.insert(messages, message.result or message)
		end
	end
	return ipairs(messages)
end

local function list(url)
	for _, response in post(url .. "/v3/kv/range", { key = all_keys, range_end = all_keys }) do
		local keys = {}
		for i, kv in ipairs(response.kvs or {}) do
			keys[i] = kv.key
		end
		revision = tonumber(response.header.revision)
		report("list", url, revision, table.concat(keys, ","))
	end
end

local function watch(url)
	local request = { key = all_keys, range_end = all_keys, start_revision = revision + 1 }
	for _, response in post(url .. "/v3/watch", { create_request = request }) do
		if response.compact_revision then
			revision = nil
			return
		end
		for _, event in ipairs(response.events or {}) do
			revision = tonumber(event.kv.mod_revision)
			report("event", url, revision, event.kv.key)
		end
	end
end

while true do
	for _, url in ipairs(arg) do
		if not curl(url .. "/readyz/primary")() then
			os.execute("sleep 0.2")
		elseif revision then
			watch(url)
		else
			list(url)
		end
	end
end
