"""Tell whether kopf is watching the RaftKVClusters, from the requests that it makes.

kopf retries for ever, and reports neither a failure nor the end of a list. To its handlers, a list
that is refused looks like one without clusters.
"""

from collections.abc import Collection

import aiohttp

from raftkv_operator.model import names


class ClusterWatch:
    def __init__(self, namespaces: Collection[str]) -> None:
        """Empty ``namespaces`` means all, which takes one watch."""
        self._expected = len(set(namespaces)) or 1
        self._watched: set[str] = set()  # paths

    @property
    def is_current(self) -> bool:
        return len(self._watched) >= self._expected

    async def observe(
        self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        """Act as a middleware of kopf's session. kopf starts a watch only after a complete list."""
        url = request.url
        self._watched.discard(url.path)
        response = await send(request)
        if response.ok and url.name == names.CLUSTER_KIND.plural and "watch" in url.query:
            self._watched.add(url.path)
        return response
