<configuration version="35">
  <folder id="bench" path={path} type="sendreceive" rescanIntervalS="3600" fsWatcherEnabled="false">
    <device id="{own.id}"/><device id="{peer.id}"/>
    <maxConcurrentWrites>2</maxConcurrentWrites>
  </folder>
  <device id="{own.id}" compression="metadata"><address>tcp://127.0.0.1:{own.port}</address></device>
  <device id="{peer.id}" compression="metadata"><address>tcp://127.0.0.1:{peer.port}</address></device>
  <gui enabled="true" tls="false"><address>127.0.0.1:{own.api_port}</address><apikey>{own.api_key}</apikey></gui>
  <options>
    <listenAddress>tcp://127.0.0.1:{own.port}</listenAddress>
    <globalAnnounceEnabled>false</globalAnnounceEnabled>
    <globalAnnounceServer>https://127.0.0.1:{own.api_port}/unused</globalAnnounceServer>
    <localAnnounceEnabled>false</localAnnounceEnabled>
    <relaysEnabled>false</relaysEnabled>
    <natEnabled>false</natEnabled>
    <stunKeepaliveStartS>0</stunKeepaliveStartS>
    <stunServer>127.0.0.1:{own.api_port}</stunServer>
    <autoUpgradeIntervalH>0</autoUpgradeIntervalH>
    <releasesURL>http://127.0.0.1:{own.api_port}/unused</releasesURL>
    <urAccepted>-1</urAccepted>
    <urURL>http://127.0.0.1:{own.api_port}/unused</urURL>
    <crashReportingEnabled>false</crashReportingEnabled>
    <crashReportingURL>http://127.0.0.1:{own.api_port}/unused</crashReportingURL>
    <startBrowser>false</startBrowser>
    <setLowPriority>false</setLowPriority>
    <reconnectionIntervalS>5</reconnectionIntervalS>
  </options>
</configuration>
