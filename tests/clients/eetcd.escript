#!/usr/bin/env escript
%% Watches a key with eetcd while it puts the key 300 times, and prints the
%% number of events that it has seen. Its argument is the member's host:port.

-define(PUTS, 300).

main([Address]) ->
    {ok, _} = application:ensure_all_started(eetcd),
    {ok, _} = eetcd:open(member, [Address]),
    {ok, Watch, _} = eetcd_watch:watch(member, eetcd_watch:with_key(eetcd_watch:new(), "k")),
    [spawn_link(fun() -> {ok, _} = eetcd_kv:put(member, "k", "v") end) || _ <- lists:seq(1, ?PUTS)],
    io:format("~b~n", [count(Watch, 0)]).

count(_, ?PUTS) ->
    ?PUTS;
count(Watch, Seen) ->
    receive
        Message ->
            case eetcd_watch:watch_stream(Watch, Message) of
                {ok, Next, #{events := Events}} -> count(Next, Seen + length(Events));
                {more, Next} -> count(Next, Seen);
                unknown -> count(Watch, Seen)
            end
    after 10000 ->
        Seen
    end.
